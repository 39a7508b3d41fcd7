"""Servers, commands and workers under TLS: all connections, new certificates, and what is said of wrong ones."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest

import paramserver
from paramserver.admin import certificates, status
from paramserver.lab.cluster import Cluster, ServerOptions, wait_for
from paramserver.net.channels import open_channel
from paramserver.net.tls import ENVIRONMENT, Tls, certificates_of
from paramserver.processes.child import Child
from paramserver.processes.ports import ReservedPorts
from paramserver.server.security.clock import READ_CLOCK
from paramserver.wire.frames import BlockFrame
from paramserver.worker.transport.pull_lanes import PullLane
from tests.process.small import SMALL
from tests.process.tls_helpers import CLIENT, HOST, await_said, environment, files, flags, shown_by

PAGE = Path(__file__).parents[2] / "docs" / "operate" / "security.md"
ELEMENTS = 1_500_000
ALERT = b"\x15"
"""How a refusal begins on the wire of TLS."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("certificates")
    certificates.create(made / "good", [HOST], days=2)
    certificates.create(made / "foreign", [HOST], days=2)
    (made / "expired").mkdir()
    for name in ("ca.crt", "ca.key"):
        (made / "expired" / name).write_bytes((made / "good" / name).read_bytes())
    certificates.create(made / "expired", [HOST], days=2, now=datetime(2020, 1, 1, tzinfo=UTC))
    return made


@pytest.fixture(scope="module")
def cluster(folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes. What runs in this process and shows nothing else is a client."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in environment(files(folder / "good", CLIENT)).items():
            patch.setenv(name, value)
        # No lane is given up because a server stood still for a second.
        patch.setattr("paramserver.worker.transport.lanes.CONNECT_S", 30.0)
        options = ServerOptions(flags=(*SMALL.flags, "--require-tls", *flags(files(folder / "good", HOST))))
        with Cluster(folder=tmp_path_factory.mktemp("secured"), options=options) as running:
            running.await_leaders(range(4))
            yield running


def trained(cluster: Cluster, name: str, *, steps: int = 2, **options: object) -> bytes:
    with paramserver.connect(cluster.endpoints, **options) as client:  # type: ignore[arg-type]
        zeros = {"w": np.zeros(ELEMENTS, np.float32)}
        model = client.model(name, {"w": (ELEMENTS,)}, optimizer=paramserver.adam(0.1), ranks=1, rank=0, initial=zeros)
        draw = np.random.default_rng(1)
        for _ in range(steps):
            weights = model.push_pull({"w": draw.standard_normal(ELEMENTS, dtype=np.float32)}).result()
        return weights["w"].tobytes()


def gauge(cluster: Cluster, name: str) -> float:
    answers = status.reached(cluster.statuses(timeout_s=60))
    return sum({**each.counters, **each.gauges}.get(name, 0) for each in answers)


def test_training_goes_over_secured_lanes_with_the_same_bits(cluster: Cluster, folder: Path) -> None:
    assert trained(cluster, "lanes") == trained(cluster, "grpc", transport="grpc", tls=files(folder / "good", CLIENT))
    assert gauge(cluster, "lanes_refused") == 0
    assert gauge(cluster, "peers_dropped_connection_not_secured") == 0


def test_published_weights_come_over_secured_lanes(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    came, real = [], PullLane.next

    async def following(lane: PullLane) -> BlockFrame | None:
        came.append(lane)
        return await real(lane)

    monkeypatch.setattr(PullLane, "next", following)
    weights = np.random.default_rng(1).standard_normal(ELEMENTS, dtype=np.float32)
    with paramserver.connect(cluster.endpoints) as client, paramserver.Publisher(client, "published") as publisher:
        publisher.publish({"w": weights}, version=1)
        assert np.array_equal(paramserver.Subscriber(client, "published").pull()["w"], weights)
    assert came


def test_every_port_of_a_server_asks_for_a_certificate(cluster: Cluster, folder: Path) -> None:
    """Also those that gRPC does not serve: for nodes among each other, and for lanes."""
    ports = listening(cluster.servers[1].pid)
    assert len(ports) == 3
    anybody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anybody.load_verify_locations(folder / "good" / "ca.crt")
    for port in ports:
        with socket.create_connection((HOST, port), 60) as plain:
            plain.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(100))
            assert reply(plain)[:1] in (b"", ALERT)
        with socket.create_connection((HOST, port), 60) as connection:
            with anybody.wrap_socket(connection, server_hostname=HOST) as secured:
                assert reply(secured) == b""


def reply(connection: socket.socket) -> bytes:
    try:
        return connection.recv(100)
    except (ConnectionResetError, ssl.SSLError):
        return b""


def test_others_are_served_with_a_certificate_alone(cluster: Cluster, folder: Path) -> None:
    """Those that know nothing of gRPC: Python's own TLS, and a request written by hand."""
    shown = files(folder / "good", CLIENT)
    host, _, port = cluster.addresses[1].rpartition(":")

    def told(context: ssl.SSLContext) -> bytes:
        context.set_alpn_protocols(["h2"])
        with socket.create_connection((host, int(port))) as connection:
            with context.wrap_socket(connection, server_hostname=host) as secured:
                assert secured.selected_alpn_protocol() == "h2"
                with contextlib.suppress(ConnectionError, ssl.SSLError):  # the refusal may be faster
                    secured.sendall(http2_request("/paramserver.v1.Admin/Nothing", cluster.addresses[1]))
                answer = b""
                while b"grpc-status" not in answer and (more := reply(secured)):
                    answer += more
                return answer

    context = ssl.create_default_context(cafile=shown.ca)
    assert told(context) == b""
    context.load_cert_chain(str(shown.cert), shown.key)
    assert b"grpc-status\x0212" in told(context), "it was served: there is no such method"


def http2_request(path: str, authority: str) -> bytes:
    """A connection's first bytes, and a call without a message."""
    fields = {":method": "POST", ":scheme": "https", ":path": path, ":authority": authority}
    fields |= {"content-type": "application/grpc", "te": "trailers"}
    words = [(name.encode(), value.encode()) for name, value in fields.items()]
    headers = b"".join(b"\0%c%b%c%b" % (len(name), name, len(value), value) for name, value in words)
    settings = bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
    ends = 0x04 | 0x01  # of the headers, of the call
    return b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings + bytes((0, 0, len(headers), 1, ends, 0, 0, 0, 1)) + headers


def listening(pid: int) -> list[int]:
    """Ports on which that process takes connections."""
    sockets = set()
    for number in os.listdir(f"/proc/{pid}/fd"):
        try:
            sockets.add(os.readlink(f"/proc/{pid}/fd/{number}"))
        except OSError:
            continue
    found = []
    lines = [line for table in ("tcp", "tcp6") for line in Path(f"/proc/net/{table}").read_text().splitlines()[1:]]
    for words in map(str.split, lines):
        if words[3] == "0A" and f"socket:[{words[9]}]" in sockets:
            found.append(int(words[1].rpartition(":")[2], 16))
    return sorted(set(found))  # a table that changes while it is read may show a line twice


def test_new_certificates_are_taken_up_while_it_trains(cluster: Cluster, folder: Path) -> None:
    before = shown_by(cluster.addresses[1], folder / "good")
    with paramserver.connect(cluster.endpoints) as client:
        zeros = {"w": np.zeros(10, np.float32)}
        model = client.model("renewed", {"w": (10,)}, optimizer=paramserver.sgd(1.0), ranks=1, rank=0, initial=zeros)
        certificates.create(folder / "good", [HOST], days=3)
        cluster.wait_for(
            lambda: shown_by(cluster.addresses[1], folder / "good") != before, "the new certificate", poll_s=0.1
        )
        for step, node in enumerate(cluster.servers, start=1):
            cluster.restart(node)
            assert model.push_pull({"w": np.ones(10, np.float32)}).result()["w"][0] == -step


def refused(cluster: Cluster, shown: Tls | None) -> str:
    """What `paramserver status` says with these certificates. `connect()` says the same."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in environment(shown).items():
            patch.setenv(name, value)
        told = cluster.command("status", "--timeout", "30")
        with pytest.raises(paramserver.errors.ParameterServerError) as problem:
            paramserver.connect(cluster.endpoints, timeout=60)
    assert told.returncode in (2, 69)
    assert "Handshake failed" not in told.stderr
    assert problem.value.cause.partition(" (")[2][:60] in told.stderr
    return told.stderr


def test_an_expired_certificate_is_refused_at_both_ends(cluster: Cluster, folder: Path) -> None:
    expired = files(folder / "expired", CLIENT)
    assert f"{expired.cert} has expired" in refused(cluster, expired)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(expired.ca)
    context.load_cert_chain(expired.cert, expired.key)
    for port in listening(cluster.servers[1].pid):
        with socket.create_connection((HOST, port), 60) as connection:
            with context.wrap_socket(connection, server_hostname=HOST) as secured:
                assert reply(secured) == b""
    told = "a gRPC client presented a certificate that has expired"
    await_said(cluster, told)
    log = cluster.servers[1].output()
    assert "Handshake failed" not in log
    assert log.count(told) == 1, "not one for each attempt"
    await_said(cluster, f"the peer at {HOST} presented a certificate that has expired")
    await_said(cluster, f"the client at {HOST} presented a certificate that has expired")


def test_a_foreign_certificate_is_refused_at_both_ends(cluster: Cluster, folder: Path) -> None:
    assert "presented a certificate that was issued by an untrusted CA" in refused(
        cluster, files(folder / "foreign", CLIENT)
    )
    told = "client does not trust the CA of our certificate"
    await_said(cluster, told)
    good, foreign = files(folder / "good", CLIENT), files(folder / "foreign", CLIENT)
    mixed = Tls(good.ca, foreign.cert, foreign.key)
    assert f"{foreign.cert} was issued by an untrusted CA ({good.ca})" in refused(cluster, mixed)


def test_plain_text_to_a_port_of_tls_is_said_at_both_ends(cluster: Cluster) -> None:
    assert "uses TLS, but this process has no certificates" in refused(cluster, None)
    told = "client uses plain text, but this process uses TLS"
    await_said(cluster, told)


def test_a_client_is_no_node(cluster: Cluster, folder: Path, tmp_path: Path) -> None:
    """It can neither serve nor speak consensus."""
    command = [sys.executable, "-m", "paramserver", "server", "--node", "1", "--members", f"1={HOST}:1", "--data-dir"]
    told = subprocess.run(
        [*command, str(tmp_path), *flags(files(folder / "good", CLIENT))], capture_output=True, text=True, check=False
    )
    assert told.returncode == 2
    assert "client.crt lacks the extended key usage serverAuth" in told.stderr
    with open_channel(cluster.addresses[1], (), certificates_of(files(folder / "good", CLIENT))) as channel:
        for method in ("/consensus.v1.Peer/Introduce", "/paramserver.v1.Internal/Execute", READ_CLOCK):
            call: Any = channel.unary_unary(method)
            with pytest.raises(grpc.RpcError, match="is for nodes only"):
                call(b"", timeout=60)
            await_said(cluster, f"rejected {method} from {HOST}: {method} is for nodes")


def test_the_first_commands_of_the_page_make_a_secured_cluster(tmp_path: Path) -> None:
    """At most four, as they stand there, but for the ports."""
    commands = re.findall(r"```sh\n(.*?)```", PAGE.read_text(), re.DOTALL)[0]
    assert len(commands.splitlines()) <= 4
    ports = ReservedPorts(3)
    for number, port in enumerate(ports.numbers, start=1):
        commands = commands.replace(f"127.0.0.1:{7100 + number}", f"127.0.0.1:{port}")
    (tmp_path / "paramserver").write_text(f'#!/bin/sh\nexec "{sys.executable}" -m paramserver "$@"\n')
    (tmp_path / "paramserver").chmod(0o755)
    script = f"cd '{tmp_path}'\ntrap 'kill $(jobs -p); wait; exit' TERM\n{commands}\nwait"
    found = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHONPATH": str(PAGE.parents[2])}
    found["PARAMSERVER_SEGMENT_BYTES"] = str(4 << 20)
    shell = Child("shell", ["/bin/bash", "-c", script], tmp_path / "log", environment=environment(None) | found)
    try:
        shell.start()
        wait_for(lambda: shell.output().count("ready node=") == 3, "three servers", 60)
    finally:
        shell.terminate()
        ports.close()


def test_a_file_of_settings_names_certificates(folder: Path, tmp_path: Path) -> None:
    shown = files(folder / "good", HOST)
    settings = tmp_path / "node.toml"
    lines = ["node = 1", 'data-dir = "n"', "require-tls = true", f'tls-ca = "{shown.ca}"', f'tls-cert = "{shown.cert}"']
    command = [sys.executable, "-m", "paramserver", "server", "--config", str(settings), "--check-config"]
    for key, code in ((shown.key, 0), (files(folder / "foreign", HOST).key, 2)):
        settings.write_text("\n".join([*lines, f'tls-key = "{key}"', "[members]", '1 = "10.0.0.1:7101"']))
        plain = os.environ | environment(None)
        told = subprocess.run(command, env=plain, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert told.returncode == code, told.stderr
    assert "the key does not match" in told.stderr


def test_tls_to_a_plain_server_is_said_at_both_ends(folder: Path, tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        for name in ENVIRONMENT:
            patch.delenv(name, raising=False)
        with Cluster(1, folder=tmp_path, options=SMALL) as plain:
            with pytest.raises(paramserver.errors.Unavailable, match="uses plain text, but this process uses TLS"):
                paramserver.connect(plain.endpoints, tls=files(folder / "good", CLIENT), timeout=20)
            await_said(plain, "uses TLS, but this server has no certificates")
            told = plain.command("token", "create", "--role", "admin")
            assert (told.returncode, told.stdout) == (3, "")
            assert "without certificates anyone could read the tokens" in told.stderr
