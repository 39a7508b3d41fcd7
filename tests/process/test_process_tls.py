"""Mutual TLS on real servers: every kind of connection, certificate renewal and errors for wrong certificates."""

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
from paramserver.worker.transport.lane_pull_client import PullLane
from tests.process.small import SMALL
from tests.process.tls_helpers import CLIENT, HOST, await_logged, certificate_serial, environment, files, flags

PAGE = Path(__file__).parents[2] / "docs" / "operate" / "security.md"
ELEMENTS = 1_500_000
ALERT = b"\x15"
"""The first byte of a TLS alert record."""


@pytest.fixture(scope="module")
def tls_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("certificates")
    certificates.create(root / "good", [HOST], days=2)
    certificates.create(root / "foreign", [HOST], days=2)
    (root / "expired").mkdir()
    for name in ("ca.crt", "ca.key"):
        (root / "expired" / name).write_bytes((root / "good" / name).read_bytes())
    certificates.create(root / "expired", [HOST], days=2, now=datetime(2020, 1, 1, tzinfo=UTC))
    return root


@pytest.fixture(scope="module")
def cluster(tls_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three servers that require TLS. This process uses the client certificate by default."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in environment(files(tls_dir / "good", CLIENT)).items():
            patch.setenv(name, value)
        # A brief server stall must not close a lane.
        patch.setattr("paramserver.worker.transport.lane_ports.CONNECT_S", 30.0)
        options = ServerOptions(flags=(*SMALL.flags, "--require-tls", *flags(files(tls_dir / "good", HOST))))
        with Cluster(folder=tmp_path_factory.mktemp("secured"), options=options) as running:
            running.await_leaders(range(4))
            yield running


def trained(cluster: Cluster, name: str, *, steps: int = 2, **options: object) -> bytes:
    with paramserver.connect(cluster.endpoints, **options) as client:  # type: ignore[arg-type]
        zeros = {"w": np.zeros(ELEMENTS, np.float32)}
        model = client.model(name, {"w": (ELEMENTS,)}, optimizer=paramserver.adam(0.1), ranks=1, rank=0, initial=zeros)
        rng = np.random.default_rng(1)
        for _ in range(steps):
            weights = model.push_pull({"w": rng.standard_normal(ELEMENTS, dtype=np.float32)}).result()
        return weights["w"].tobytes()


def gauge(cluster: Cluster, name: str) -> float:
    responses = status.reached(cluster.statuses(timeout_s=60))
    return sum({**each.counters, **each.gauges}.get(name, 0) for each in responses)


def test_training_over_tls_lanes_matches_grpc(cluster: Cluster, tls_dir: Path) -> None:
    assert trained(cluster, "lanes") == trained(cluster, "grpc", transport="grpc", tls=files(tls_dir / "good", CLIENT))
    assert gauge(cluster, "lanes_refused") == 0
    assert gauge(cluster, "peers_dropped_connection_not_secured") == 0


def test_published_weights_are_pulled_over_tls_lanes(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A subscriber pulls 6 MB from the TLS cluster. The weights are intact, and the pull uses a lane."""
    used_lanes, real = [], PullLane.next

    async def following(lane: PullLane) -> BlockFrame | None:
        used_lanes.append(lane)
        return await real(lane)

    monkeypatch.setattr(PullLane, "next", following)
    weights = np.random.default_rng(1).standard_normal(ELEMENTS, dtype=np.float32)
    with paramserver.connect(cluster.endpoints) as client, paramserver.Publisher(client, "published") as publisher:
        publisher.publish({"w": weights}, version=1)
        assert np.array_equal(paramserver.Subscriber(client, "published").pull()["w"], weights)
    assert used_lanes


def test_every_server_port_requires_client_certificate(cluster: Cluster, tls_dir: Path) -> None:
    """The gRPC, peer and lane ports all reject plain text, and TLS without a client certificate."""
    ports = listening(cluster.servers[1].pid)
    assert len(ports) == 3
    anonymous = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anonymous.load_verify_locations(tls_dir / "good" / "ca.crt")
    for port in ports:
        with socket.create_connection((HOST, port), 60) as plain:
            plain.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(100))
            assert reply(plain)[:1] in (b"", ALERT)
        with socket.create_connection((HOST, port), 60) as connection:
            with anonymous.wrap_socket(connection, server_hostname=HOST) as secured:
                assert reply(secured) == b""


def reply(connection: socket.socket) -> bytes:
    try:
        return connection.recv(100)
    except ConnectionError, ssl.SSLError:
        return b""


def test_generic_tls_client_is_served_only_with_certificate(cluster: Cluster, tls_dir: Path) -> None:
    """Python's `ssl` module sends a handwritten HTTP/2 request. It gets a gRPC response only with a certificate."""
    shown = files(tls_dir / "good", CLIENT)
    host, _, port = cluster.addresses[1].rpartition(":")

    def response(context: ssl.SSLContext) -> bytes:
        context.set_alpn_protocols(["h2"])
        with socket.create_connection((host, int(port))) as connection:
            with context.wrap_socket(connection, server_hostname=host) as secured:
                assert secured.selected_alpn_protocol() == "h2"
                with contextlib.suppress(ConnectionError, ssl.SSLError):  # The server may already have closed.
                    secured.sendall(http2_request("/paramserver.v1.Admin/Nothing", cluster.addresses[1]))
                answer = b""
                while b"grpc-status" not in answer and (more := reply(secured)):
                    answer += more
                return answer

    context = ssl.create_default_context(cafile=shown.ca)
    assert response(context) == b""
    context.load_cert_chain(str(shown.cert), shown.key)
    assert b"grpc-status\x0212" in response(context), "expected UNIMPLEMENTED"


def http2_request(path: str, authority: str) -> bytes:
    """Return an HTTP/2 connection preface, followed by a gRPC call without a message."""
    fields = {":method": "POST", ":scheme": "https", ":path": path, ":authority": authority}
    fields |= {"content-type": "application/grpc", "te": "trailers"}
    words = [(name.encode(), value.encode()) for name, value in fields.items()]
    headers = b"".join(b"\0%c%b%c%b" % (len(name), name, len(value), value) for name, value in words)
    settings_frame = bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
    ends = 0x04 | 0x01  # END_HEADERS | END_STREAM
    return (
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        + settings_frame
        + bytes((0, 0, len(headers), 1, ends, 0, 0, 0, 1))
        + headers
    )


def listening(pid: int) -> list[int]:
    """Return the TCP ports on which the process listens."""
    sockets = set()
    for number in os.listdir(f"/proc/{pid}/fd"):
        try:
            sockets.add(os.readlink(f"/proc/{pid}/fd/{number}"))
        except OSError:
            continue
    ports = []
    lines = [line for table in ("tcp", "tcp6") for line in Path(f"/proc/net/{table}").read_text().splitlines()[1:]]
    for columns in map(str.split, lines):
        if columns[3] == "0A" and f"socket:[{columns[9]}]" in sockets:
            ports.append(int(columns[1].rpartition(":")[2], 16))
    return sorted(set(ports))  # The table can repeat a line if it changes during the read.


def test_renewed_certificates_are_reloaded_during_training(cluster: Cluster, tls_dir: Path) -> None:
    """A running server presents its renewed certificate. An existing client then trains through a rolling restart."""
    before = certificate_serial(cluster.addresses[1], tls_dir / "good")
    with paramserver.connect(cluster.endpoints) as client:
        zeros = {"w": np.zeros(10, np.float32)}
        model = client.model("renewed", {"w": (10,)}, optimizer=paramserver.sgd(1.0), ranks=1, rank=0, initial=zeros)
        certificates.create(tls_dir / "good", [HOST], days=3)
        cluster.wait_for(
            lambda: certificate_serial(cluster.addresses[1], tls_dir / "good") != before,
            "the new certificate",
            poll_s=0.1,
        )
        for step, node in enumerate(cluster.servers, start=1):
            cluster.restart(node)
            assert model.push_pull({"w": np.ones(10, np.float32)}).result()["w"][0] == -step


def connection_error(cluster: Cluster, shown: Tls | None) -> str:
    """Check that `status` and `connect()` fail with the same cause for these certificates. Return the stderr."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in environment(shown).items():
            patch.setenv(name, value)
        report = cluster.command("status", "--timeout", "30")
        with pytest.raises(paramserver.errors.ParameterServerError) as problem:
            paramserver.connect(cluster.endpoints, timeout=60)
    assert report.returncode in (2, 69)
    assert "Handshake failed" not in report.stderr
    cause, printed = (re.sub(r"\d{4}-\d\d-\d\d \d\d:\d\d", "NOW", one) for one in (problem.value.cause, report.stderr))
    assert cause.partition(" (")[2][:60] in printed
    return report.stderr


def test_expired_certificate_is_reported_by_client_and_server(cluster: Cluster, tls_dir: Path) -> None:
    """The client names the expired file. All three server ports reject the certificate and log the cause."""
    expired = files(tls_dir / "expired", CLIENT)
    assert f"{expired.cert} has expired" in connection_error(cluster, expired)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(expired.ca)
    context.load_cert_chain(expired.cert, expired.key)
    for port in listening(cluster.servers[1].pid):
        with socket.create_connection((HOST, port), 60) as connection:
            with context.wrap_socket(connection, server_hostname=HOST) as secured:
                assert reply(secured) == b""
    report = "a gRPC client presented a certificate that has expired"
    await_logged(cluster, report)
    log = cluster.servers[1].output()
    assert "Handshake failed" not in log
    assert log.count(report) == 1, "the cause must be logged only once"
    await_logged(cluster, f"the peer at {HOST} presented a certificate that has expired")
    await_logged(cluster, f"the client at {HOST} presented a certificate that has expired")


def test_untrusted_ca_is_reported_by_client_and_server(cluster: Cluster, tls_dir: Path) -> None:
    """The client trusts a different CA, or has a certificate from one. Each error identifies the untrusted
    certificate.
    """
    assert "presented a certificate that was issued by an untrusted CA" in connection_error(
        cluster, files(tls_dir / "foreign", CLIENT)
    )
    report = "client does not trust the CA of our certificate"
    await_logged(cluster, report)
    good, foreign = files(tls_dir / "good", CLIENT), files(tls_dir / "foreign", CLIENT)
    mixed = Tls(good.ca, foreign.cert, foreign.key)
    assert f"{foreign.cert} was issued by an untrusted CA ({good.ca})" in connection_error(cluster, mixed)


def test_plain_client_to_tls_server_is_reported_by_both(cluster: Cluster) -> None:
    assert "uses TLS, but this process has no certificates" in connection_error(cluster, None)
    report = "client uses plain text, but this process uses TLS"
    await_logged(cluster, report)


def test_client_certificate_cannot_act_as_node(cluster: Cluster, tls_dir: Path, tmp_path: Path) -> None:
    """A client certificate can neither start a server nor call the methods that are reserved for nodes."""
    command = [sys.executable, "-m", "paramserver", "server", "--node", "1", "--members", f"1={HOST}:1", "--data-dir"]
    report = subprocess.run(
        [*command, str(tmp_path), *flags(files(tls_dir / "good", CLIENT))], capture_output=True, text=True, check=False
    )
    assert report.returncode == 2
    assert "client.crt lacks the extended key usage serverAuth" in report.stderr
    with open_channel(cluster.addresses[1], (), certificates_of(files(tls_dir / "good", CLIENT))) as channel:
        for method in ("/consensus.v1.Peer/Introduce", "/paramserver.v1.Internal/Execute", READ_CLOCK):
            call: Any = channel.unary_unary(method)
            with pytest.raises(grpc.RpcError, match="is for nodes only"):
                call(b"", timeout=60)
            await_logged(cluster, f"rejected {method} from {HOST}: {method} is for nodes")


def test_security_guide_commands_start_tls_cluster(tmp_path: Path) -> None:
    """The guide's first shell block has at most four lines. With only the ports replaced, it starts three servers."""
    commands = re.findall(r"```sh\n(.*?)```", PAGE.read_text(), re.DOTALL)[0]
    assert len(commands.splitlines()) <= 4
    ports = ReservedPorts(3)
    for number, port in enumerate(ports.numbers, start=1):
        commands = commands.replace(f"127.0.0.1:{7100 + number}", f"127.0.0.1:{port}")
    (tmp_path / "paramserver").write_text(f'#!/bin/sh\nexec "{sys.executable}" -m paramserver "$@"\n')
    (tmp_path / "paramserver").chmod(0o755)
    script = f"cd '{tmp_path}'\ntrap 'kill $(jobs -p); wait; exit' TERM\n{commands}\nwait"
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHONPATH": str(PAGE.parents[2])}
    variables["PARAMSERVER_SEGMENT_BYTES"] = str(4 << 20)
    shell = Child("shell", ["/bin/bash", "-c", script], tmp_path / "log", environment=environment(None) | variables)
    try:
        shell.start()
        wait_for(lambda: shell.output().count("ready node=") == 3, "three servers", 60)
    finally:
        shell.terminate()
        ports.close()


def test_check_config_validates_certificates_in_config_file(tls_dir: Path, tmp_path: Path) -> None:
    """A config file with a matching certificate and key passes. With another key, the check exits with 2."""
    shown = files(tls_dir / "good", HOST)
    config_path = tmp_path / "node.toml"
    lines = ["node = 1", 'data-dir = "n"', "require-tls = true", f'tls-ca = "{shown.ca}"', f'tls-cert = "{shown.cert}"']
    command = [sys.executable, "-m", "paramserver", "server", "--config", str(config_path), "--check-config"]
    for key, code in ((shown.key, 0), (files(tls_dir / "foreign", HOST).key, 2)):
        config_path.write_text("\n".join([*lines, f'tls-key = "{key}"', "[members]", '1 = "10.0.0.1:7101"']))
        plain = os.environ | environment(None)
        report = subprocess.run(command, env=plain, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert report.returncode == code, report.stderr
    assert "the key does not match" in report.stderr


def test_tls_client_to_plain_server_is_reported_by_both(tls_dir: Path, tmp_path: Path) -> None:
    """The client's error and the server's log explain the mismatch. The plain server also cannot create tokens."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ENVIRONMENT:
            patch.delenv(name, raising=False)
        with Cluster(1, folder=tmp_path, options=SMALL) as plain:
            with pytest.raises(paramserver.errors.Unavailable, match="uses plain text, but this process uses TLS"):
                paramserver.connect(plain.endpoints, tls=files(tls_dir / "good", CLIENT), timeout=20)
            await_logged(plain, "uses TLS, but this server has no certificates")
            report = plain.command("token", "create", "--role", "admin")
            assert (report.returncode, report.stdout) == (3, "")
            assert "without certificates anyone could read the tokens" in report.stderr
