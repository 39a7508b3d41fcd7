"""Servers with `--same-user` admit no other user of the machine. Acting as another user needs root."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
from collections.abc import Iterator

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.net import same_user
from paramserver.server.config import NodeConfig
from paramserver.wire.methods import Method
from tests.process.other_user import OTHER_USER, call_as_other_user, needs_root

pytestmark = needs_root


def socket_of(user: int, family: socket.AddressFamily = socket.AF_INET) -> socket.socket:
    os.seteuid(user)
    try:
        return socket.socket(family)
    finally:
        os.seteuid(0)


@pytest.fixture(params=["netlink", "proc"])
def checker(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[same_user.SameUser]:
    if request.param == "proc":
        monkeypatch.setattr(same_user.SameUser, "_from_netlink", lambda *_: None)
    else:
        monkeypatch.setattr(same_user, "_from_proc", lambda *_: None)
    with contextlib.closing(same_user.SameUser()) as made:
        yield made


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "::ffff:127.0.0.1"])
@pytest.mark.parametrize("user", [0, OTHER_USER])
def test_only_an_open_socket_of_this_user_is_admitted(checker: same_user.SameUser, host: str, user: int) -> None:
    """The kernel attributes a closed socket to root, so another user could otherwise send a request and close."""
    family = socket.AF_INET6 if host == "::1" else socket.AF_INET
    with (
        socket.create_server((host.removeprefix("::ffff:"), 0), family=family) as server,
        socket_of(user, socket.AF_INET6 if ":" in host else socket.AF_INET) as client,
    ):
        client.connect((host, server.getsockname()[1]))
        with server.accept()[0] as accepted:
            assert checker.admits(accepted) == (user == 0)
            client.shutdown(socket.SHUT_WR)
            assert checker.admits(accepted) == (user == 0)
            client.close()
            assert not checker.admits(accepted)


def test_a_system_without_owners_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(same_user.SameUser, "_from_netlink", lambda *_: None)
    monkeypatch.setattr(same_user, "_from_proc", lambda *_: None)
    with pytest.raises(OSError, match="does not report which user"):
        same_user.SameUser()


def test_the_flag_needs_loopback() -> None:
    config = NodeConfig(node=1, members={1: "ps-1:7101"}, data_dir="d", allow_remote=True, same_user=True)
    assert ["ps-1:7101 is not loopback" in problem for problem in config.validate()] == [True]


def ports_of(pid: int) -> set[int]:
    listed = subprocess.run(["ss", "-Hltnp"], capture_output=True, text=True, check=True).stdout
    return {int(line.split()[3].rpartition(":")[2]) for line in listed.splitlines() if f"pid={pid}," in line}


def test_every_port_of_a_private_cluster_rejects_another_user() -> None:
    """The other user's connections are closed at once, while older ones of the own user stay open."""
    with Cluster(2, options=ServerOptions(private=True, metrics=True), links=True) as cluster:
        with paramserver.connect(cluster.endpoints) as client:
            ones = {"w": np.ones(300_000, np.float32)}
            model = client.model("m", ones, optimizer=paramserver.sgd(1.0), rank=0, initial=ones)
            assert not model.push_pull(ones).result()["w"].any()
        for method in (Method.DELETE_MODEL, Method.PULL, Method.PUSH_PULL):
            assert "UNAUTHENTICATED this server admits only" in call_as_other_user(cluster.addresses[1], method)
        plain = ports_of(cluster.servers[1].pid) - {int(cluster.addresses[1].rpartition(":")[2])}
        assert len(plain) == 3  # peers, lanes and HTTP
        proxy = cluster.links.dial(1)[cluster.addresses[2]]
        for port in (*plain, int(proxy.rpartition(":")[2])):
            with socket_of(0) as own, socket_of(OTHER_USER) as other:
                own.connect(("127.0.0.1", port))
                other.connect(("127.0.0.1", port))
                assert other.recv(1) == b""
                with contextlib.suppress(BlockingIOError):  # gRPC speaks first behind the proxy.
                    assert own.recv(1, socket.MSG_DONTWAIT)
