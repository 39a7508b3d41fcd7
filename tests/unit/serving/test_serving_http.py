"""The built-in HTTP server's POST handling: limits, errors, keep-alive and graceful shutdown."""

from __future__ import annotations

import asyncio
import errno
import json
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, closing
from typing import Any

import pytest

from paramserver import http

POST = b"POST /count HTTP/1.1\r\n"


async def count(body: bytes) -> http.Answer:
    return http.said(200, str(len(body)))


async def alive() -> http.Answer:
    return http.said(200, "alive")


@asynccontextmanager
async def serving(take: http.Taker = count) -> AsyncIterator[tuple[http.HttpServer, int]]:
    server = http.HttpServer({"/healthz": alive}, {"/count": take}, body_bytes_max=1000)
    server.bind("127.0.0.1:0")
    await server.start()
    try:
        yield server, server._sockets[0].port
    finally:
        server.close()


async def read_response(reader: asyncio.StreamReader) -> tuple[int, str, str]:
    """Read one response, and return its status, headers and body."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode()
    length = int(head.lower().split("content-length: ")[1].split("\r\n")[0])
    return int(head.split()[1]), head, (await reader.readexactly(length)).decode().strip()


def run(work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    asyncio.run(asyncio.wait_for(work(), 30))


@pytest.mark.parametrize(
    ("request_", "status", "cause"),
    [
        (POST + b"Content-Length: 3\r\n\r\nabc", 200, "3"),
        (POST + b"\r\n", 411, "Content-Length"),
        (POST + b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n", 411, "chunks"),
        (POST + b"Content-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n", 411, "chunks"),
        (POST + b"Content-Length: 3\r\nContent-Length: 4\r\n\r\nabcd", 400, "one Content-Length"),
        (POST + b"Content-Length: -3\r\n\r\n", 400, "not a valid number of bytes"),
        (POST + b"Content-Length: 1001\r\n\r\n" + b"a" * 1001, 413, "1001 bytes; at most 1000"),
        (b"GET /count HTTP/1.1\r\n\r\n", 405, "only POST"),
        (b"POST /healthz HTTP/1.1\r\nContent-Length: 0\r\n\r\n", 405, "only GET"),
        (b"POST /other HTTP/1.1\r\nContent-Length: 0\r\n\r\n", 404, "/count, /healthz"),
        (b"GET /healthz HTTP/1.1\r\n\r\n", 200, "alive"),
        (b"hello\r\n\r\n", 400, "HTTP/1.1"),
        (POST + b"X: " + b"x" * http.REQUEST_BYTES_MAX + b"\r\n\r\n", 400, "at most 16384 bytes"),
    ],
)
def test_each_request_gets_the_expected_status_and_message(request_: bytes, status: int, cause: str) -> None:
    """Each raw HTTP request is sent on a new connection. The response has the listed status, and its body contains
    the listed text.
    """

    async def work() -> None:
        async with serving() as (_, port):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(request_)
            actual_status, _, text = await read_response(reader)
            assert (actual_status, cause in text) == (status, True), text
            writer.close()

    run(work)


def test_client_receives_413_after_sending_an_oversized_body() -> None:
    """The server drains a 20 MB body. Closing with unread data would reset the connection and lose the response."""

    async def work() -> None:
        async with serving() as (_, port):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(POST + b"Content-Length: 20000000\r\n\r\n")
            for _ in range(20):
                writer.write(b"a" * 1_000_000)
                await writer.drain()
            assert (await read_response(reader))[0] == 413
            writer.close()

    run(work)


def test_keep_alive_and_expect_100_continue_are_supported() -> None:
    """One connection carries four requests, and closes after the one with `Connection: close`."""

    async def work() -> None:
        async with serving() as (_, port):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            for length in (1, 2):
                writer.write(POST + b"Content-Length: %d\r\n\r\n" % length + b"a" * length)
                assert (await read_response(reader))[2] == str(length)
            writer.write(POST + b"Content-Length: 3\r\nExpect: 100-continue\r\n\r\n")
            assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 100 ")
            writer.write(b"abc")
            assert (await read_response(reader))[2] == "3"
            writer.write(POST + b"Content-Length: 1\r\nConnection: close\r\n\r\na")
            assert "Connection: close" in (await read_response(reader))[1]
            assert await reader.read() == b""
            writer.close()

    run(work)


def test_shutdown_completes_requests_on_open_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """A running request and a final request on an idle connection both get responses. New connections fail."""
    monkeypatch.setattr(http, "LAST_S", 30)

    async def work() -> None:
        taken, release = asyncio.Queue[bytes](), asyncio.Event()

        async def slow(body: bytes) -> http.Answer:
            taken.put_nowait(body)
            await release.wait()
            return await count(body)

        async with serving(slow) as (server, port):
            busy, idle = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
            idle[1].write(b"GET /healthz HTTP/1.1\r\n\r\n")
            assert (await read_response(idle[0]))[2] == "alive"
            busy[1].write(POST + b"Content-Length: 2\r\n\r\nab")
            assert await taken.get() == b"ab"
            ending = asyncio.create_task(server.finish())
            await asyncio.sleep(0)
            with pytest.raises(OSError):
                await asyncio.open_connection("127.0.0.1", port)
            idle[1].write(POST + b"Content-Length: 3\r\n\r\nabc")
            assert await taken.get() == b"abc"
            release.set()
            for (reader, writer), text in ((busy, "2"), (idle, "3")):
                _, head, body = await read_response(reader)
                assert body == text
                assert "Connection: close" in head
                writer.close()
            await ending

    run(work)


def test_server_logs_once_and_recovers_when_out_of_file_descriptors(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Accepting a connection fails with EMFILE. The server logs one message, retries and serves the request."""

    def raise_emfile(_: socket.socket) -> None:
        asyncio.get_running_loop().call_soon(monkeypatch.undo)
        raise OSError(errno.EMFILE, "Too many open files")

    async def work() -> None:
        async with serving() as (_, port):
            monkeypatch.setattr(socket.socket, "accept", raise_emfile)
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET /healthz HTTP/1.1\r\n\r\n")
            assert (await read_response(reader))[0] == 200
            writer.close()

    run(work)
    assert caplog.messages == ["cannot accept an HTTP connection: [Errno 24] Too many open files"]


@pytest.mark.parametrize(
    ("headers", "as_json"),
    [
        (b"", False),
        (b"Accept: */*\r\n", False),
        (b"Accept: application/json\r\n", True),
        (b"Accept: application/json, text/plain, */*\r\n", True),
        (b"Accept: text/plain, application/json; q=0.5\r\n", False),
        (b"Accept: */*\r\nContent-Type: application/json; charset=utf-8\r\n", True),
        (b"Accept: application/json;q=0, */*\r\nContent-Type: application/json\r\n", False),
    ],
)
def test_errors_are_json_for_clients_that_accept_it(headers: bytes, as_json: bool) -> None:
    """An oversized request gets status 413 and an error that gives its size. The request's headers determine whether
    the error is JSON.
    """

    async def work() -> None:
        async with serving() as (_, port):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(POST + headers + b"Content-Length: 1001\r\n\r\n")
            status, head, text = await read_response(reader)
            assert (status, "Content-Type: application/json" in head) == (413, as_json)
            assert "1001 bytes" in (json.loads(text)["error"] if as_json else text)
            writer.close()

    run(work)


@pytest.mark.parametrize(
    ("headers", "on_loopback", "elsewhere"),
    [
        ("Host: 127.0.0.1:80", 200, 200),
        ("Host: [::1]:80", 200, 200),
        ("Host: localhost\r\nOrigin: http://localhost", 200, 200),
        ("Host: Known.example\r\nOrigin: https://known.example", 200, 200),
        ("Host: other.example", 403, 200),
        ("Host: other.example\r\nOrigin: http://other.example", 403, 403),
        ("Host: other.example\r\nUser-Agent: Mozilla/5.0", 403, 403),
        ("Host: localhost\r\nOrigin: http://other.example", 403, 403),
        ("Host: localhost\r\nOrigin: null", 403, 403),
    ],
)
def test_requests_from_other_web_sites_are_rejected(headers: str, on_loopback: int, elsewhere: int) -> None:
    """Every path is checked. On a non-loopback address, programs such as Prometheus may use any name."""

    async def work() -> None:
        for host, status in ("127.0.0.1", on_loopback), ("0.0.0.0", elsewhere):
            server = http.HttpServer({"/metrics": alive}, {"/count": count}, names={"known.example"})
            server.bind(f"{host}:0")
            await server.start()
            with closing(server):
                for line in ("GET /metrics", "POST /count"):
                    reader, writer = await asyncio.open_connection("127.0.0.1", server._sockets[0].port)
                    with closing(writer):
                        writer.write(f"{line} HTTP/1.1\r\n{headers}\r\nContent-Length: 0\r\n\r\n".encode())
                        assert (await read_response(reader))[0] == status

    run(work)
