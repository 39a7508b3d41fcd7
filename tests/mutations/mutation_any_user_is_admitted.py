"""A server with `--same-user` takes every connection for one of its own user."""

import pytest

from paramserver.net.same_user import SameUser

NAME = "any_user_is_admitted"
HAZARD = "61: another user of the machine reaches private servers (A1)"
CAUGHT_BY = [
    "tests/process/test_process_local_servers.py::test_another_user_reaches_neither_the_servers_nor_the_runs",
    "tests/process/test_process_same_user.py::test_every_port_of_a_private_cluster_rejects_another_user",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SameUser, "owner", lambda self, *_: self.user)
