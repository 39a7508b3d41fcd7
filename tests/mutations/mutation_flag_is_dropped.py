"""The commands lose the released flag `--tls-ca`."""

import pytest

from paramserver.cli import flags

NAME = "flag_is_dropped"
HAZARD = "41: an upgrade breaks a script that passes a released flag"
CAUGHT_BY = [
    "tests/docs/test_released_surface.py::test_released_commands_flags_and_variables_remain",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flags, "TLS", tuple(flag for flag in flags.TLS if flag.name != "--tls-ca"))
