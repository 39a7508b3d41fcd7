"""No command, flag, environment variable or metric of the previous release disappears (`tools/surface.py`)."""

from paramserver.cli import flags
from tools import surface


def missing(names, kinds):
    released = {name for name in surface.recorded() if name.startswith(kinds)}
    assert released
    return sorted(released - set(names))


def test_released_commands_flags_and_variables_remain():
    names = [*surface.command_line(), *(f"variable {name}" for name in surface.named_variables(surface.ROOT))]
    assert missing(names, ("command", "argument", "flag", "variable")) == []


def test_released_metrics_keep_their_types_and_labels():
    assert missing(surface.metrics(), ("metric", "label")) == []


def test_a_removed_flag_and_its_variable_are_noticed(monkeypatch):
    monkeypatch.setattr(flags, "TLS", flags.TLS[1:])
    assert missing(surface.command_line(), ("flag model show", "variable model show")) == [
        "flag model show --tls-ca VALUE",
        "variable model show PARAMSERVER_TLS_CA",
    ]
