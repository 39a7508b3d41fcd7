"""A server whose own host name resolves to 127.0.1.1, as on Debian and Ubuntu."""

from __future__ import annotations

import socket
from dataclasses import replace
from typing import Any

import pytest

from paramserver.net.tls import Tls
from paramserver.server import process
from paramserver.server.config import NodeConfig
from paramserver.server.listening import reachable

HOSTS = {"ps-1": "127.0.1.1", "ps-2": "192.0.2.2", "ps-6": "2001:db8::6", "alias": "127.0.1.1"}
PLAIN = NodeConfig(node=1, members={1: "ps-1:7101", 2: "ps-2:7101"}, data_dir="unused", allow_remote=True)
SECURED = replace(PLAIN, tls=Tls("ca.crt", "node.crt", "node.key"))


@pytest.fixture(autouse=True)
def hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    def find(host: str, port: int, *_: Any, **__: Any) -> list[Any]:
        if host not in HOSTS:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (HOSTS[host], port))]

    monkeypatch.setattr(socket, "getaddrinfo", find)


def test_with_tls_all_ports_are_on_every_interface() -> None:
    config = reachable(SECURED)
    assert (config.bind, config.peer_bind, config.lane_bind) == ("0.0.0.0:7101", "0.0.0.0:0", "0.0.0.0:0")
    assert config.address == "ps-1:7101"
    assert reachable(replace(SECURED, members={1: "ps-1:7101", 2: "ps-6:7101"})).bind == "[::]:7101"
    assert reachable(replace(SECURED, node=3, members={2: "ps-2:7101"}, join="ps-1:7103")).bind == "0.0.0.0:7103"


def test_without_tls_the_server_exits_and_names_the_cause(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The node's name resolves to 127.0.1.1, and TLS is off. The server exits with a configuration error that
    suggests `--listen`.
    """
    monkeypatch.setattr(process, "log_to_stderr", lambda: None)
    monkeypatch.setattr(process, "keep_memory", lambda: pytest.fail("the server must not start"))
    monkeypatch.setenv("GRPC_VERBOSITY", "ERROR")
    assert process.run(PLAIN) == process.EXIT_CONFIGURATION
    message = capsys.readouterr().err
    assert "ps-1 resolves to 127.0.1.1" in message
    assert "--listen 0.0.0.0:7101" in message


@pytest.mark.parametrize(
    ("changes", "flag"),
    [
        ({"members": {1: "ps-1:7101"}}, "--listen"),
        ({"members": {1: "ps-1:7101", 2: "alias:7102", 3: "not-yet:7101"}}, "--listen"),
        ({"dial": {"ps-2:7101": "127.0.0.1:9002"}}, "--listen"),
        ({"listen": "ps-1:7101"}, "--listen"),
        ({"listen": "0.0.0.0:7101", "lane_listen": "ps-1:7103"}, "--lane-listen"),
        ({"listen": "0.0.0.0:7101", "metrics_listen": "ps-1:7191"}, "--metrics-listen"),
    ],
)
def test_server_warns_when_loopback_may_be_intended(
    changes: dict[str, Any], flag: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The configuration is unchanged, and one warning names the resolved address and the flag to pass."""
    config = replace(SECURED, **changes)
    assert reachable(config) == config
    (warning,) = caplog.messages
    assert "ps-1 resolves to 127.0.1.1" in warning
    assert f"pass {flag} " in warning


@pytest.mark.parametrize("own", ["ps-2:7102", "localhost:7101", "127.0.0.1:7101"])
def test_routable_and_explicit_loopback_addresses_are_unchanged(own: str, caplog: pytest.LogCaptureFixture) -> None:
    config = replace(PLAIN, members={1: own, 2: "ps-2:7101"})
    assert (reachable(config), caplog.messages) == (config, [])
