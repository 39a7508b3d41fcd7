"""Sockets under TLS are used as plain ones: by event loops, by threads, and by two threads at a time."""

import asyncio
import errno
import os
import socket
import threading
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
from paramserver.net.tls import ACCESS_TOKEN, BadCertificates, Certificates, Tls, certificates_of
from paramserver.net.tls_socket import RECORD_BYTES, TlsSocket, secure, secure_blocking
from paramserver.server.security import expiry
from paramserver.server.security.handshakes import explained
from paramserver.server.security.sockets import SocketSecurity
from paramserver.worker.environment import certificates_to_show
from tests.unit.consensus.transport.network import ends, until
from tests.unit.consensus.transport.sockets_helpers import append, beat
from tests.unit.consensus.transport.tls_helpers import HOST, files


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made: Path = tmp_path_factory.mktemp("certificates")
    certificates.create(made, [HOST], days=1)
    return made


def test_frames_of_every_size_arrive_whole_and_in_order(folder: Path) -> None:
    """Also those of which the kernel knows nothing any more, because they came in one record with others."""

    async def main() -> None:
        async with ends(2, SocketSecurity(certificates_of(files(folder)))) as (one, other):
            sizes = [0, 1, 100, RECORD_BYTES - 1, RECORD_BYTES, RECORD_BYTES + 1, 300_000, 3 << 20]
            for number in range(400):
                other.transport.send(1, Channel.CONTROL, [beat(number)] * (1 + number % 3))
                if number % 50 == 0:
                    await asyncio.sleep(0)
            for index, size in enumerate(sizes, start=1):
                other.transport.send(1, Channel.BULK, [append(index, os.urandom(size))])
            rounds = [number for number in range(400) for _ in range(1 + number % 3)]
            await until(lambda: len(one.inbox.envelopes) == len(rounds) + len(sizes), seconds=20)
            assert one.inbox.rounds() == rounds
            assert not one.transport.dropped["bad_frame"]

    asyncio.run(main())


def pair(folder: Path) -> tuple[socket.socket, socket.socket]:
    """Both ends of a connection, after the handshake; they block."""
    loaded = certificates_of(files(folder)).current()
    with socket.create_server((HOST, 0)) as listening:
        near = socket.create_connection(listening.getsockname(), 10)
        far = listening.accept()[0]
    far.setblocking(False)

    async def accept() -> tuple[socket.socket, socket.socket]:
        return await asyncio.gather(
            asyncio.to_thread(secure_blocking, near, loaded.client, HOST), secure(far, loaded.server)
        )

    mine, theirs = asyncio.run(accept())
    theirs.setblocking(True)
    return mine, theirs


def test_both_directions_go_at_a_time(folder: Path) -> None:
    ends = pair(folder)
    data = os.urandom(8 << 20)
    got: dict[int, bytes] = {}

    def send(end: socket.socket) -> None:
        view = memoryview(data)
        while view:
            view = view[end.sendmsg([view[:10], view[10 : 1 << 20]]) :]

    def receive(number: int) -> None:
        into = bytearray(len(data))
        assert ends[number].recv_into(into, 0, socket.MSG_WAITALL) == len(data)
        got[number] = bytes(into)

    work: list[tuple[Callable[..., None], object]] = [(send, ends[0]), (send, ends[1]), (receive, 0), (receive, 1)]
    threads = [threading.Thread(target=call, args=(of,)) for call, of in work]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert got == {0: data, 1: data}
    for end in ends:
        end.close()


def test_what_a_full_connection_did_not_take_is_sent_next(folder: Path) -> None:
    """Its beginning is encrypted already, so it must neither be left out nor go twice."""
    mine, theirs = pair(folder)
    data = memoryview(os.urandom(24 << 20))
    mine.setblocking(False)
    sent = 0
    while sent < len(data):
        try:
            sent += mine.sendmsg([data[sent : sent + 5], data[sent + 5 :]])
        except BlockingIOError:
            break
    assert 0 < sent < len(data)
    got = bytearray(len(data))
    reader = threading.Thread(target=lambda: theirs.recv_into(got, 0, socket.MSG_WAITALL))
    reader.start()
    mine.setblocking(True)
    while sent < len(data):
        sent += mine.sendmsg([data[sent : sent + 100_000]])
    reader.join(60)
    assert got == data
    mine.close()
    theirs.close()


def test_a_header_leaves_together_with_its_block(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Alone it would wake whoever receives, once a block for nothing."""
    mine, theirs = pair(folder)
    sent: list[int] = []
    send = socket.socket.send

    def counted(connection: socket.socket, data: memoryview, flags: int = 0) -> int:
        sent.append(len(data))
        return send(connection, data, flags)

    monkeypatch.setattr(socket.socket, "send", counted)
    parts = [b"header", os.urandom(RECORD_BYTES)]
    assert mine.sendmsg(parts) == len(b"".join(parts))
    assert len(sent) == 1
    assert theirs.recv(len(b"".join(parts)), socket.MSG_WAITALL) == b"".join(parts)
    mine.close()
    theirs.close()


def test_what_came_with_the_end_of_the_handshake_is_pending(folder: Path) -> None:
    """The kernel has nothing any more, so that no event loop would tell."""
    loaded = certificates_of(files(folder)).current()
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


def test_an_end_wakes_whoever_receives_and_gives_no_encrypted_bytes(folder: Path) -> None:
    mine, theirs = pair(folder)
    got: list[bytes] = []
    reader = threading.Thread(target=lambda: got.append(theirs.recv(100)))
    reader.start()
    theirs.shutdown(socket.SHUT_RDWR)
    reader.join(10)
    assert got == [b""]
    mine.close()
    theirs.close()


@pytest.mark.parametrize(
    ("words", "said"),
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
def test_what_grpc_logs_of_a_handshake_is_said_in_our_words(words: str, said: str) -> None:
    line = "I1223 01:11:32.007708 8658 ssl_transport_security.cc:2696] Handshake failed with error SSL_ERROR_SSL: "
    assert said in explained(f"{line}error:1000007d:SSL routines:OPENSSL_internal:{words}\n")
    assert not explained("I1223 01:02:38.407293 24117 chttp2_transport.cc:1415] ipv4:127.0.0.1:50069: Got goaway\n")


def test_files_that_do_not_fit_are_not_taken_up(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paramserver.net.tls.LOOK_S", 0.0)
    certificates.create(tmp_path, [HOST], days=1)
    held = Certificates(files(tmp_path))
    first = held.current()
    key = (tmp_path / f"{HOST}.key").read_bytes()
    (tmp_path / f"{HOST}.key").write_bytes((folder / f"{HOST}.key").read_bytes())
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


def test_certificates_are_made_again_only_with_the_key_of_their_ca(folder: Path, tmp_path: Path) -> None:
    certificates.create(tmp_path, [HOST], days=1)
    root, key = tmp_path / "ca.crt", tmp_path / "ca.key"
    before, own = (tmp_path / f"{HOST}.crt").read_bytes(), key.read_bytes()
    key.unlink()
    with pytest.raises(ValueError, match=r"without its ca\.key"):
        certificates.create(tmp_path, [HOST], days=1)
    assert not key.exists()
    key.write_bytes((folder / "ca.key").read_bytes())
    with pytest.raises(ValueError, match=r"not the key of ca\.crt"):
        certificates.create(tmp_path, [HOST], days=1)
    assert (tmp_path / f"{HOST}.crt").read_bytes() == before
    key.write_bytes(own)
    root.write_bytes((folder / "ca.crt").read_bytes() + root.read_bytes())  # while the CA is changed
    certificates.create(tmp_path, [HOST], days=1)
    assert Certificates(files(tmp_path)).current().cert != before


def test_an_access_token_is_in_the_environment_although_the_files_were_given(folder: Path) -> None:
    """As a secret often is, with the end of the line that its file has."""
    own = files(folder, "client")
    for given, token in ((own, "pst_1_environment"), (replace(own, access_token="pst_2_given\n"), "pst_2_given")):
        shown = certificates_to_show(given, {ACCESS_TOKEN: "pst_1_environment\n"})
        assert shown is not None
        assert shown.files.access_token == token


def test_an_access_token_may_come_from_a_file_that_windows_saved(folder: Path) -> None:
    shown = certificates_to_show(files(folder, "client"), {ACCESS_TOKEN: "\ufeffpst_1_secret\r"})
    assert shown is not None
    assert shown.files.access_token == "pst_1_secret"


@pytest.mark.parametrize(
    "text", ["\udcff\udcfepst_1_secret", "\u201cpst_1_secret\u201d", "pst_1_secret\nshown once"], ids=ascii
)
def test_an_access_token_that_no_call_can_carry_is_refused_at_once(folder: Path, text: str) -> None:
    with pytest.raises(InvalidArgument, match=r"the access token .* has '.+' at position \d+") as caught:
        certificates_to_show(files(folder, "client"), {ACCESS_TOKEN: text})
    assert "secret" not in str(caught.value)


def saved_as(folder: Path, copies: Path, encoding: str) -> Tls:
    for name in ("ca.crt", f"{HOST}.crt", f"{HOST}.key"):
        (copies / name).write_text((folder / name).read_text(), encoding, newline="\r\n")
    return files(copies)


def test_grpc_takes_files_with_a_byte_order_mark(folder: Path, tmp_path: Path) -> None:
    loaded = Certificates(saved_as(folder, tmp_path, "utf-8-sig")).current()
    credentials = grpc.ssl_server_credentials([(loaded.key, loaded.cert)], loaded.ca, require_client_auth=True)
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool)
        assert server.add_secure_port(f"{HOST}:0", credentials)
        server.start()
        server.stop(None).wait()


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be"])
def test_files_in_utf_16_are_called_that(folder: Path, tmp_path: Path, encoding: str) -> None:
    with pytest.raises(BadCertificates, match=r"ca\.crt is in UTF-16; save it again"):
        Certificates(saved_as(folder, tmp_path, encoding))


@pytest.mark.parametrize(
    ("contents", "cause"), [(b"", "is empty"), (b"-----BEGIN X-----\rAA\r", "has CR line endings")]
)
def test_other_unreadable_files_are_named(folder: Path, tmp_path: Path, contents: bytes, cause: str) -> None:
    (tmp_path / "key").write_bytes(contents)
    with pytest.raises(BadCertificates, match=f"key {cause}"):
        Certificates(replace(files(folder), key=tmp_path / "key"))


def test_new_files_that_could_not_be_opened_are_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def none_left(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("paramserver.net.tls.LOOK_S", 0.0)
    certificates.create(tmp_path, [HOST], days=1)
    shown = Certificates(files(tmp_path))
    before = shown.current()
    certificates.create(tmp_path, [HOST], days=2)
    with monkeypatch.context() as patch:
        patch.setattr("paramserver.net.tls.open", none_left, raising=False)
        assert shown.current() is before
    assert shown.current().cert == (tmp_path / f"{HOST}.crt").read_bytes() != before.cert


def test_files_may_lie_in_the_home_folder(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(folder))
    assert Certificates(files(Path("~"))).current().ca == (folder / "ca.crt").read_bytes()


def test_a_certificate_that_ends_soon_is_an_alarm_until_it_is_made_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paramserver.net.tls.LOOK_S", 0.0)
    made = datetime.now(UTC)
    certificates.create(tmp_path, [HOST], days=100, now=made)
    held = Certificates(files(tmp_path))

    def after(days: float) -> list[str]:
        return list(expiry.alarms(held, lambda: made.timestamp() + days * 86_400))

    assert after(0) == after(89) == []
    (told,) = after(91)
    assert f"{HOST}.crt expires at" in told
    assert after(101) == [told]
    certificates.create(tmp_path, [HOST], days=200, now=made)
    assert after(101) == []


def test_a_name_for_all_nodes_is_in_the_certificate_of_each(tmp_path: Path) -> None:
    certificates.create(tmp_path, ["ps-1", "ps-2"], days=1, also=["ps.example.org"])
    for name in ("ps-1", "ps-2"):
        shown = Certificates(files(tmp_path, name)).current().cert
        names = x509.load_pem_x509_certificate(shown).extensions.get_extension_for_class(x509.SubjectAlternativeName)
        assert names.value.get_values_for_type(x509.DNSName) == [name, "ps.example.org", "localhost"]
