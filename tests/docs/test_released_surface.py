"""No command, flag, environment variable or metric of any release disappears. `tools/surface.py` records them."""

from paramserver.cli import flags
from tools import surface


def missing(names, kinds):
    released = {name: commit for name, commit in surface.recorded().items() if name.startswith(kinds)}
    assert released
    return [f"{name} (since {released[name]})" for name in sorted(released.keys() - set(names))]


def test_released_commands_flags_and_variables_remain():
    names = [*surface.command_line(), *(f"variable {name}" for name in surface.named_variables(surface.ROOT))]
    assert missing(names, ("command", "argument", "flag", "variable")) == []


def test_released_metrics_keep_their_types_and_labels():
    assert missing(surface.metrics(surface.ROOT), ("metric", "label")) == []


def test_a_removed_flag_and_its_variable_are_noticed(monkeypatch):
    monkeypatch.setattr(flags, "TLS", flags.TLS[1:])
    assert missing(surface.command_line(), ("flag model show", "variable model show")) == [
        "flag model show --tls-ca VALUE (since 8a74d9f)",
        "variable model show PARAMSERVER_TLS_CA (since 8a74d9f)",
    ]
