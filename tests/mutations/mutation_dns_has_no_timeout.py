"""A command waits for DNS without a limit."""

import pytest

from paramserver.net.resolver import Resolver

NAME = "dns_has_no_timeout"
HAZARD = "32: a silent name server holds a command beyond its timeout"
CAUGHT_BY = [
    "tests/unit/net/test_net_hosts.py::test_the_timeout_of_a_command_covers_dns",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    initialize = Resolver.__init__
    monkeypatch.setattr(Resolver, "__init__", lambda self, timeout_s=None: initialize(self, None))
