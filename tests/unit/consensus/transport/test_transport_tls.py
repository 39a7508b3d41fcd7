"""TLS sockets, certificate loading and reloading, and access tokens."""

import asyncio
import contextlib
import ctypes
import errno
import os
import random
import select
import socket
import ssl
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import cast

import grpc
import pytest
from cryptography import x509

from paramserver.admin import certificates
from paramserver.consensus.transport.interface import Channel
from paramserver.errors import InvalidArgument
from paramserver.net import tls_direct
from paramserver.net.tls import ACCESS_TOKEN, BadCertificates, Certificates, Tls, certificates_of
from paramserver.net.tls_socket import RECORD_BYTES, TlsSocket, secure, secure_blocking
from paramserver.server.security import expiry
from paramserver.server.security.handshakes import explained
from paramserver.server.security.sockets import SocketSecurity
from paramserver.worker.environment import certificates_to_show
from tests.unit.consensus.transport.network import endpoints, until
from tests.unit.consensus.transport.sockets_helpers import append, heartbeat_envelope
from tests.unit.consensus.transport.tls_helpers import HOST, files


@pytest.fixture(scope="module")
def tls_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    created: Path = tmp_path_factory.mktemp("certificates")
    certificates.create(created, [HOST], days=1)
    return created


@pytest.fixture(params=["direct", "hidden"])
def openssl(request, monkeypatch):
    """Run a test with direct calls of OpenSSL, and as on a build of Python that hides the library."""
    if request.param == "hidden":
        monkeypatch.setattr(tls_direct, "_with_gil", None)


@pytest.mark.usefixtures("openssl")
def test_frames_of_every_size_arrive_over_tls(tls_directory: Path) -> None:
    """All frames arrive, and heartbeats stay in order. This includes frames that share a TLS record and so get no
    separate socket event.
    """

    async def main() -> None:
        async with endpoints(2, SocketSecurity(certificates_of(files(tls_directory)))) as (one, other):
            sizes = [0, 1, 100, RECORD_BYTES - 1, RECORD_BYTES, RECORD_BYTES + 1, 300_000, 3 << 20]
            for number in range(400):
                other.transport.send(1, Channel.CONTROL, [heartbeat_envelope(number)] * (1 + number % 3))
                if number % 50 == 0:
                    await asyncio.sleep(0)
            for index, size in enumerate(sizes, start=1):
                other.transport.send(1, Channel.BULK, [append(index, os.urandom(size))])
            rounds = [number for number in range(400) for _ in range(1 + number % 3)]
            await until(lambda: len(one.inbox.envelopes) == len(rounds) + len(sizes), seconds=20)
            assert one.inbox.rounds() == rounds
            assert not one.transport.dropped["bad_frame"]

    asyncio.run(main())


def connected_sockets(tls_directory: Path) -> tuple[socket.socket, socket.socket]:
    """Return two connected blocking sockets that have completed the TLS handshake."""
    loaded = certificates_of(files(tls_directory)).current()
    with socket.create_server((HOST, 0)) as listening:
        near = socket.create_connection(listening.getsockname(), 10)
        far = listening.accept()[0]
    far.setblocking(False)

    async def accept() -> tuple[socket.socket, socket.socket]:
        return await asyncio.gather(
            asyncio.to_thread(secure_blocking, near, loaded.client, HOST), secure(far, loaded.server)
        )

    client, server = asyncio.run(accept())
    server.setblocking(True)
    return client, server


@pytest.mark.usefixtures("openssl")
def test_tls_socket_is_full_duplex(tls_directory: Path) -> None:
    """Four threads send and receive 8 MiB in both directions at once. Both sides receive the data intact."""
    socket_pair = connected_sockets(tls_directory)
    data = os.urandom(8 << 20)
    got: dict[int, bytes] = {}

    def send(end: socket.socket) -> None:
        view = memoryview(data)
        while view:
            view = view[end.sendmsg([view[:10], view[10 : 1 << 20]]) :]

    def receive(number: int) -> None:
        into = bytearray(len(data))
        assert socket_pair[number].recv_into(into, 0, socket.MSG_WAITALL) == len(data)
        got[number] = bytes(into)

    work: list[tuple[Callable[..., None], object]] = [
        (send, socket_pair[0]),
        (send, socket_pair[1]),
        (receive, 0),
        (receive, 1),
    ]
    threads = [threading.Thread(target=call, args=(argument,)) for call, argument in work]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert got == {0: data, 1: data}
    for end in socket_pair:
        end.close()


@pytest.mark.usefixtures("openssl")
def test_send_resumes_correctly_after_blocking_io_error(tls_directory: Path) -> None:
    """Part of the unsent data is already encrypted when the buffer fills. It must be neither skipped nor sent twice."""
    client, server = connected_sockets(tls_directory)
    data = memoryview(os.urandom(24 << 20))
    client.setblocking(False)
    sent = 0
    while sent < len(data):
        try:
            sent += client.sendmsg([data[sent : sent + 5], data[sent + 5 :]])
        except BlockingIOError:
            break
    assert 0 < sent < len(data)
    got = bytearray(len(data))
    reader = threading.Thread(target=lambda: server.recv_into(got, 0, socket.MSG_WAITALL))
    reader.start()
    client.setblocking(True)
    while sent < len(data):
        sent += client.sendmsg([data[sent : sent + 100_000]])
    reader.join(60)
    assert got == data
    client.close()
    server.close()


def test_header_and_payload_share_one_send(tls_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Sending the header separately would wake the receiver one extra time per block."""
    client, server = connected_sockets(tls_directory)
    sent: list[int] = []
    send = socket.socket.send

    def counted(connection: socket.socket, data: memoryview, flags: int = 0) -> int:
        sent.append(len(data))
        return send(connection, data, flags)

    monkeypatch.setattr(socket.socket, "send", counted)
    parts = [b"header", os.urandom(RECORD_BYTES)]
    assert client.sendmsg(parts) == len(b"".join(parts))
    assert len(sent) == 1
    assert server.recv(len(b"".join(parts)), socket.MSG_WAITALL) == b"".join(parts)
    client.close()
    server.close()


@pytest.mark.usefixtures("openssl")
def test_data_received_with_handshake_is_reported_as_pending(tls_directory: Path) -> None:
    """The data has already left the kernel's buffer, so the event loop will not signal it. `pending` reports it."""
    loaded = certificates_of(files(tls_directory)).current()
    near, far = socket.socketpair()
    far.setblocking(False)

    def dial() -> None:
        secured = TlsSocket(near, loaded.client, HOST)
        while not secured.handshake():
            near.sendall(secured.take_handshake_bytes())
            secured.feed_handshake_bytes(near.recv(RECORD_BYTES))
        secured.tls.write(b"hello")
        near.sendall(secured.take_handshake_bytes())

    async def accept() -> TlsSocket:
        dialling = asyncio.to_thread(dial)
        secured, _ = await asyncio.gather(secure(far, loaded.server), dialling)
        return cast(TlsSocket, secured)

    secured = asyncio.run(accept())
    assert secured.pending()
    assert secured.recv(100) == b"hello"
    assert not secured.pending()
    with pytest.raises(BlockingIOError):
        secured.recv(100)
    near.close()
    secured.close()


@pytest.mark.usefixtures("openssl")
def test_shutdown_wakes_blocked_reader_with_eof(tls_directory: Path) -> None:
    """One thread reads from a TLS socket while another shuts it down. The read returns empty bytes."""
    client, server = connected_sockets(tls_directory)
    got: list[bytes] = []
    reader = threading.Thread(target=lambda: got.append(server.recv(100)))
    reader.start()
    server.shutdown(socket.SHUT_RDWR)
    reader.join(10)
    assert got == [b""]
    client.close()
    server.close()


def test_records_need_no_python_call_each(tls_directory, monkeypatch):
    """128 records and a small message cost a few calls that release the GIL.

    If this fails on a new Python, check the layout of its `PySSLSocket` against `tls_direct._checked_pointer`.
    """
    client, server = connected_sockets(tls_directory)
    data, calls = os.urandom(128 * RECORD_BYTES), []

    def count(owner, name):
        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: calls.append(name) or real(*arguments))

    count(type(server.tls), "read")
    count(type(client.tls), "write")
    count(tls_direct._without_gil, "BIO_read")
    client.sendall(b"small")
    assert (server.recv(100), calls) == (b"small", [])
    with ThreadPoolExecutor(1) as pool:
        pool.submit(client.sendall, data)
        assert server.recv(len(data), socket.MSG_WAITALL) == data
    assert "read" not in calls
    assert len(calls) <= 10
    client.close()
    server.close()


def unconnected():
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname=HOST)


@pytest.mark.parametrize(
    ("setting", "hidden", "logged"),
    [("", False, "directly"), ("1", False, "directly"), ("0", False, "DIRECT is '0'"), ("", True, "hides")],
)
def test_direct_calls_can_be_turned_off_and_the_path_is_logged_once(setting, hidden, logged, monkeypatch, caplog):
    monkeypatch.setenv("PARAMSERVER_TLS_DIRECT", setting)
    if hidden:
        monkeypatch.setattr(tls_direct, "_with_gil", None)
    tls_direct._log_once.cache_clear()
    with caplog.at_level("INFO", "paramserver"):
        assert [tls_direct.attach(unconnected()) is not None for _ in range(2)] == [logged == "directly"] * 2
    assert sum(logged in message for message in caplog.messages) == 1


@pytest.mark.parametrize("invalid", [0, 1, 4097])
def test_an_invalid_pointer_is_never_passed_to_openssl(invalid, monkeypatch):
    """The field has another meaning, as it might in a new Python. Following it would crash the process."""
    tls, followed = unconnected(), []
    monkeypatch.setattr(tls_direct._with_gil, "SSL_get_ex_data", lambda pointer, _: followed.append(pointer))
    fields = (ctypes.c_void_p * 3).from_address(id(tls._sslobj) + object.__basicsize__)
    valid, fields[1] = fields[1], invalid
    try:
        direct = tls_direct.attach(tls)
    finally:
        fields[1] = valid
    assert (direct, followed) == (None, [])


class Wire:
    """A `TlsSocket` and a plain `ssl` peer, whose ciphertext the test delivers."""

    def __init__(self, tls_directory, version=ssl.TLSVersion.TLSv1_3):
        loaded = Certificates(files(tls_directory)).current()
        loaded.server.maximum_version, loaded.server.num_tickets = version, 2
        self.near, self.far = socket.socketpair()
        self.near.setblocking(False)
        self.socket = TlsSocket(self.near, loaded.client, HOST)
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.peer = loaded.server.wrap_bio(self.incoming, self.outgoing, server_side=True)
        while not self.socket.handshake():
            self.incoming.write(self.socket.take_handshake_bytes())
            with contextlib.suppress(ssl.SSLWantReadError):
                self.peer.do_handshake()
            self.socket.feed_handshake_bytes(self.outgoing.read())
        self.incoming.write(self.socket.take_handshake_bytes())
        self.peer.do_handshake()

    def close(self):
        self.near.close()
        self.far.close()


@pytest.mark.usefixtures("openssl")
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_poller_receives_records_that_are_split_anywhere(tls_directory, version):
    """Records, deliveries and reads have unrelated sizes. A reader that relies on `pending` misses no byte."""
    chance, sizes = random.Random(version), [1, 5, 100, 4096, 4097, RECORD_BYTES, 40_000, 100_000]
    with contextlib.closing(Wire(tls_directory, version)) as wire:
        sent, got = [chance.randbytes(chance.choice(sizes)) for _ in range(100)], bytearray()
        for data in sent:
            wire.peer.write(data)
        while delivered := wire.outgoing.read(chance.choice(sizes)):
            wire.far.sendall(delivered)
            while wire.socket.pending() or select.select([wire.near], [], [], 0)[0]:
                with contextlib.suppress(BlockingIOError):
                    got += wire.socket.recv(chance.choice(sizes), chance.choice([0, socket.MSG_WAITALL]))
        assert got == b"".join(sent)


@pytest.mark.usefixtures("openssl")
@pytest.mark.parametrize("size", [100, 3 * RECORD_BYTES])
def test_corrupt_record_ends_only_its_connection(tls_directory, size):
    """The read raises OpenSSL's error, later calls fail too, and the thread's other connections continue."""
    with contextlib.closing(Wire(tls_directory)) as other:
        with contextlib.closing(Wire(tls_directory)) as wire:
            wire.peer.write(bytes(size))
            ciphertext = bytearray(wire.outgoing.read())
            ciphertext[-20] ^= 1
            wire.far.sendall(ciphertext)
            with pytest.raises(ssl.SSLError, match=r"BAD_RECORD_MAC|RECORD_LAYER_FAILURE"):
                wire.socket.recv(size, socket.MSG_WAITALL)
            with pytest.raises(ssl.SSLError):
                wire.socket.recv(size)
            with pytest.raises(ssl.SSLError):
                wire.socket.send(b"more")
        del wire
        other.peer.write(b"intact")
        other.far.sendall(other.outgoing.read())
        assert other.socket.recv(100) == b"intact"


@pytest.mark.usefixtures("openssl")
def test_data_before_a_close_notification_arrives(tls_directory):
    with contextlib.closing(Wire(tls_directory)) as wire:
        wire.peer.write(b"last")
        with contextlib.suppress(ssl.SSLWantReadError):
            wire.peer.unwrap()
        wire.far.sendall(wire.outgoing.read())
        wire.far.shutdown(socket.SHUT_WR)
        assert [wire.socket.recv(100), wire.socket.recv(100)] == [b"last", b""]


def test_closed_socket_is_freed_without_the_garbage_collector(tls_directory):
    with contextlib.closing(Wire(tls_directory)) as wire:
        state = weakref.ref(wire.socket.tls)
        del wire.socket
        assert state() is None


@pytest.mark.parametrize(
    ("grpc_error", "explanation"),
    [
        ("CERTIFICATE_VERIFY_FAILED: certificate has expired", "presented a certificate that has expired"),
        ("CERTIFICATE_VERIFY_FAILED: unable to get local issuer certificate", "issued by an untrusted CA"),
        ("CERTIFICATE_VERIFY_FAILED: unsupported certificate purpose", "the wrong extended key usage"),
        ("CERTIFICATE_VERIFY_FAILED: something new", "that was rejected: something new"),
        ("TLSV1_ALERT_UNKNOWN_CA", "does not trust the CA of our certificate"),
        ("PEER_DID_NOT_RETURN_A_CERTIFICATE", "presented no certificate"),
        ("HTTP_REQUEST", "uses plain text, but this process uses TLS"),
        ("WRONG_VERSION_NUMBER", "uses plain text, but this process uses TLS"),
    ],
)
def test_grpc_handshake_errors_are_explained(grpc_error: str, explanation: str) -> None:
    line = "I1223 01:11:32.007708 8658 ssl_transport_security.cc:2696] Handshake failed with error SSL_ERROR_SSL: "
    assert explanation in explained(f"{line}error:1000007d:SSL routines:OPENSSL_internal:{grpc_error}\n")
    assert not explained("I1223 01:02:38.407293 24117 chttp2_transport.cc:1415] ipv4:127.0.0.1:50069: Got goaway\n")


def test_reload_keeps_old_certificate_if_new_files_are_invalid(
    tls_directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a mismatched key or a missing file, a running process keeps its certificate. A fresh load raises."""
    monkeypatch.setattr("paramserver.net.tls.LOOK_S", 0.0)
    certificates.create(tmp_path, [HOST], days=1)
    held = Certificates(files(tmp_path))
    first = held.current()
    key = (tmp_path / f"{HOST}.key").read_bytes()
    (tmp_path / f"{HOST}.key").write_bytes((tls_directory / f"{HOST}.key").read_bytes())
    assert held.current() is first
    with pytest.raises(BadCertificates, match="the key does not match"):
        Certificates(files(tmp_path))
    (tmp_path / f"{HOST}.key").write_bytes(key)
    assert held.current().cert == first.cert
    assert held.current() is held.current()
    (tmp_path / f"{HOST}.crt").unlink()
    assert held.current().cert == first.cert
    with pytest.raises(BadCertificates, match="No such file"):
        Certificates(files(tmp_path))


def test_renewal_requires_matching_ca_key(tls_directory: Path, tmp_path: Path) -> None:
    """A missing or wrong CA key raises and leaves the certificate unchanged. The right key works with a bundle of
    two CAs.
    """
    certificates.create(tmp_path, [HOST], days=1)
    root, key = tmp_path / "ca.crt", tmp_path / "ca.key"
    before, own = (tmp_path / f"{HOST}.crt").read_bytes(), key.read_bytes()
    key.unlink()
    with pytest.raises(ValueError, match=r"without its ca\.key"):
        certificates.create(tmp_path, [HOST], days=1)
    assert not key.exists()
    key.write_bytes((tls_directory / "ca.key").read_bytes())
    with pytest.raises(ValueError, match=r"not the key of ca\.crt"):
        certificates.create(tmp_path, [HOST], days=1)
    assert (tmp_path / f"{HOST}.crt").read_bytes() == before
    key.write_bytes(own)
    root.write_bytes((tls_directory / "ca.crt").read_bytes() + root.read_bytes())  # Two CAs, as during a rotation.
    certificates.create(tmp_path, [HOST], days=1)
    assert Certificates(files(tmp_path)).current().cert != before


def test_access_token_defaults_to_environment_with_explicit_tls_files(tls_directory: Path) -> None:
    """An explicit token overrides the environment variable. A trailing newline is stripped from either."""
    own = files(tls_directory, "client")
    for given, token in ((own, "pst_1_environment"), (replace(own, access_token="pst_2_given\n"), "pst_2_given")):
        presented = certificates_to_show(given, {ACCESS_TOKEN: "pst_1_environment\n"})
        assert presented is not None
        assert presented.files.access_token == token


def test_access_token_is_stripped_of_bom_and_carriage_return(tls_directory: Path) -> None:
    presented = certificates_to_show(files(tls_directory, "client"), {ACCESS_TOKEN: "\ufeffpst_1_secret\r"})
    assert presented is not None
    assert presented.files.access_token == "pst_1_secret"


@pytest.mark.parametrize(
    "text", ["\udcff\udcfepst_1_secret", "\u201cpst_1_secret\u201d", "pst_1_secret\nshown once"], ids=ascii
)
def test_invalid_access_token_is_rejected_without_revealing_it(tls_directory: Path, text: str) -> None:
    with pytest.raises(InvalidArgument, match=r"the access token .* has '.+' at position \d+") as caught:
        certificates_to_show(files(tls_directory, "client"), {ACCESS_TOKEN: text})
    assert "secret" not in str(caught.value)


def saved_as(tls_directory: Path, copies: Path, encoding: str) -> Tls:
    """Copy the TLS files to `copies` with the given encoding and CRLF line endings."""
    for name in ("ca.crt", f"{HOST}.crt", f"{HOST}.key"):
        (copies / name).write_text((tls_directory / name).read_text(), encoding, newline="\r\n")
    return files(copies)


def test_grpc_accepts_files_with_byte_order_mark(tls_directory: Path, tmp_path: Path) -> None:
    """The certificate files are saved as UTF-8 with a byte order mark. A gRPC server can open a secure port with
    them.
    """
    loaded = Certificates(saved_as(tls_directory, tmp_path, "utf-8-sig")).current()
    credentials = grpc.ssl_server_credentials([(loaded.key, loaded.cert)], loaded.ca, require_client_auth=True)
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool)
        assert server.add_secure_port(f"{HOST}:0", credentials)
        server.start()
        server.stop(None).wait()


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be"])
def test_utf_16_file_error_names_encoding(tls_directory: Path, tmp_path: Path, encoding: str) -> None:
    with pytest.raises(BadCertificates, match=r"ca\.crt is in UTF-16; save it again"):
        Certificates(saved_as(tls_directory, tmp_path, encoding))


@pytest.mark.parametrize(
    ("contents", "cause"), [(b"", "is empty"), (b"-----BEGIN X-----\rAA\r", "has CR line endings")]
)
def test_empty_or_cr_delimited_key_file_error_names_cause(
    tls_directory: Path, tmp_path: Path, contents: bytes, cause: str
) -> None:
    (tmp_path / "key").write_bytes(contents)
    with pytest.raises(BadCertificates, match=f"key {cause}"):
        Certificates(replace(files(tls_directory), key=tmp_path / "key"))


def test_reload_is_retried_after_open_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Renewed files cannot be opened because of EMFILE. The old certificate stays in use, and the next check loads
    the new one.
    """

    def raise_emfile(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("paramserver.net.tls.LOOK_S", 0.0)
    certificates.create(tmp_path, [HOST], days=1)
    presented = Certificates(files(tmp_path))
    before = presented.current()
    certificates.create(tmp_path, [HOST], days=2)
    with monkeypatch.context() as patch:
        patch.setattr("paramserver.net.tls.open", raise_emfile, raising=False)
        assert presented.current() is before
    assert presented.current().cert == (tmp_path / f"{HOST}.crt").read_bytes() != before.cert


def test_tilde_in_tls_paths_is_expanded(tls_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tls_directory))
    assert Certificates(files(Path("~"))).current().ca == (tls_directory / "ca.crt").read_bytes()


def test_expiring_certificate_raises_alarm_until_renewed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A 100-day certificate raises no alarm on day 89 and one on day 91. Renewing it clears the alarm."""
    monkeypatch.setattr("paramserver.net.tls.LOOK_S", 0.0)
    created = datetime.now(UTC)
    certificates.create(tmp_path, [HOST], days=100, now=created)
    held = Certificates(files(tmp_path))

    def after(days: float) -> list[str]:
        return list(expiry.alarms(held, lambda: created.timestamp() + days * 86_400))

    assert after(0) == after(89) == []
    (alarm,) = after(91)
    assert f"{HOST}.crt expires at" in alarm
    assert after(101) == [alarm]
    certificates.create(tmp_path, [HOST], days=200, now=created)
    assert after(101) == []


def test_shared_name_is_added_to_every_node_certificate(tmp_path: Path) -> None:
    """Certificates for two nodes are created with an additional shared name. Each lists its node's name, the shared
    name and localhost.
    """
    certificates.create(tmp_path, ["ps-1", "ps-2"], days=1, also=["ps.example.org"])
    for name in ("ps-1", "ps-2"):
        presented = Certificates(files(tmp_path, name)).current().cert
        names = x509.load_pem_x509_certificate(presented).extensions.get_extension_for_class(
            x509.SubjectAlternativeName
        )
        assert names.value.get_values_for_type(x509.DNSName) == [name, "ps.example.org", "localhost"]
