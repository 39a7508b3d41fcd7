"""A small asyncio HTTP server that serves GET requests, and POST requests on paths that have a handler for them.

The server limits what clients can consume:

- It accepts at most `connections_max` connections.
- It reads at most REQUEST_BYTES_MAX bytes of request line and headers, and `body_bytes_max` bytes of body.
- It handles at most BODIES_MAX requests with a body at a time.
- It disconnects a client that takes longer than TIMEOUT_S to send a request or to read a response.

A client whose request is too large still receives the error response (see LINGER_S).

A web page can send requests to any address, and can read the responses if its own name resolves to that address (DNS
rebinding). The server therefore rejects all cross-origin requests, and requests whose Host header has an unknown name.
Other machines may know a non-loopback address by any name, so there the name is checked only in a browser's requests.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import re
import socket
from collections.abc import Awaitable, Callable, Container, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import partial
from ipaddress import ip_address

from paramserver.consensus.transport import addresses
from paramserver.consensus.transport.listening_socket import ListeningSocket

log = logging.getLogger(__name__)

CONNECTIONS_MAX = 64
BACKLOG = 128
REQUEST_BYTES_MAX = 16 << 10
BODIES_MAX = 32
"""The most POST requests that are handled at a time. Further requests wait, and their bodies are not read yet."""
TIMEOUT_S = 10.0
"""The time limit for receiving a request, and for sending a response."""
IDLE_S = 75.0
"""How long a keep-alive connection may wait for its next request.

If the server closes a connection just as the client sends a request, that request is lost. The client should therefore
close first, so this limit is longer than the idle timeout of clients.
"""
LAST_S = 0.5
"""How long a shutdown waits for requests that are in transit on open connections."""
LINGER_S = 2.0
"""How long the server keeps discarding the rest of a rejected request. The server waits because a client that is still
sending would miss the error response if the connection closed at once.
"""
TEXT = "text/plain; charset=utf-8"
JSON = "application/json"
REASONS = {
    200: "OK",
    400: "Bad Request",
    403: "Forbidden",
    404: "Not Found",
    405: "Method Not Allowed",
    408: "Request Timeout",
    411: "Length Required",
    413: "Content Too Large",
    499: "Client Closed Request",
    500: "Internal Server Error",
    503: "Service Unavailable",
}


@dataclass(frozen=True, slots=True)
class Answer:
    body: bytes
    status: int = 200
    content_type: str = TEXT
    headers: Mapping[str, str] = field(default_factory=dict)


def said(status: int, line: str, **headers: str) -> Answer:
    return Answer(f"{line}\n".encode(), status, headers=headers)


Page = Callable[[], Awaitable[Answer]]
Taker = Callable[[bytes], Awaitable[Answer]]
"""A POST handler. It receives the request body and returns the response."""
client_left: ContextVar[Callable[[], bool] | None] = ContextVar("client_left", default=None)
"""Inside a `Taker`, this holds a thread-safe function that returns whether the client has closed the connection."""


@dataclass(frozen=True, slots=True)
class _Request:
    method: str
    path: str
    length: int | None
    """The length of the body in bytes, or None if the client did not declare it."""
    waits: bool
    """Whether the client waits for `100 Continue` before it sends the body."""
    last: bool
    """Whether the client wants the connection closed after this request."""
    host: str
    """The Host header."""
    origin: str
    """The Origin header, which a browser sets for requests from scripts. It is empty if absent."""
    wants_json: bool
    """Whether the client prefers errors as JSON."""
    from_browser: bool
    """Whether the request has an Origin header, as each POST of a browser does, or a browser's User-Agent header."""


class HttpServer:
    """Serves a fixed set of paths. Call `bind` and then `start`.

    Args:
        pages: The GET handler of each path.
        takers: The POST handler of each path.
        browsed: The paths that are meant for browsers. Their Host header is checked on every address.
        names: The host names of this server, in lower case. IP addresses and names without dots are always accepted.
        hint: How a user can make this server accept another name.
        admits: Returns whether to serve an accepted connection.
    """

    def __init__(
        self,
        pages: Mapping[str, Page],
        takers: Mapping[str, Taker] | None = None,
        *,
        connections_max: int = CONNECTIONS_MAX,
        body_bytes_max: int = 0,
        browsed: Container[str] = (),
        names: Container[str] = (),
        hint: str = "use its IP address",
        admits: Callable[[socket.socket], bool] = lambda _: True,
    ) -> None:
        self._pages = pages
        self._takers = takers or {}
        self._connections_max = connections_max
        self._body_bytes_max = body_bytes_max
        self._browsed = browsed
        self._names = names
        self._hint = hint
        self._admits = admits
        self._is_local = True
        """Whether the server listens only on loopback."""
        self._bodies = asyncio.Semaphore(BODIES_MAX)
        self._sockets: list[ListeningSocket] = []
        self._open: set[asyncio.Task[None]] = set()
        self._idle: set[asyncio.Task[None]] = set()
        """The tasks of the connections that are waiting for a request."""
        self._ending = False

    def bind(self, address: str) -> None:
        """Listen on `address`. Raises `OSError` on failure."""
        for place in addresses.places(address):
            self._sockets.append(ListeningSocket(place, BACKLOG, "an HTTP connection", self._accepted))
            self._is_local &= ip_address(place[1][0]).is_loopback

    async def start(self) -> None:
        for one in self._sockets:
            one.start()

    def close(self) -> None:
        self._stop_accepting()
        for task in tuple(self._open):
            task.cancel()

    async def finish(self) -> None:
        """Stop accepting connections, and return when all requests have been answered."""
        self._ending = True
        self._stop_accepting()
        if self._open:
            await asyncio.wait(self._open, timeout=LAST_S)
        for task in tuple(self._idle):
            task.cancel()
        if self._open:
            await asyncio.wait(self._open)

    def _stop_accepting(self) -> None:
        while self._sockets:
            self._sockets.pop().close()

    def _accepted(self, connection: socket.socket, _host: str) -> None:
        if len(self._open) >= self._connections_max or not self._admits(connection):
            connection.close()
            return
        task = asyncio.create_task(self._serve(connection))
        self._open.add(task)
        task.add_done_callback(self._open.discard)

    async def _serve(self, connection: socket.socket) -> None:
        task = asyncio.current_task()
        assert task is not None
        reader, writer = await asyncio.open_connection(sock=connection, limit=REQUEST_BYTES_MAX)
        client_left.set(lambda: reader.at_eof() or writer.is_closing())
        try:
            wait_s = TIMEOUT_S
            while await self._exchange(task, reader, writer, wait_s):
                wait_s = IDLE_S
            writer.close()
            await writer.wait_closed()
        except TimeoutError, OSError, asyncio.IncompleteReadError, asyncio.CancelledError:
            pass  # The client disconnected or timed out, or the server is closing.
        finally:
            with contextlib.suppress(OSError):
                writer.transport.abort()

    async def _exchange(
        self, task: asyncio.Task[None], reader: asyncio.StreamReader, writer: asyncio.StreamWriter, wait_s: float
    ) -> bool:
        """Read one request and send its response. Return whether the connection stays open for another request."""
        self._idle.add(task)
        try:
            async with asyncio.timeout(wait_s):
                first = await reader.readexactly(1)
        finally:
            self._idle.discard(task)
        request: _Request | None = None
        unread = True
        try:
            async with asyncio.timeout(TIMEOUT_S):
                parsed = _parsed(first + await reader.readuntil(b"\r\n\r\n"))
        except asyncio.LimitOverrunError:
            answer = said(400, f"the request line and headers may have at most {REQUEST_BYTES_MAX} bytes")
        else:
            if isinstance(parsed, Answer):
                answer = parsed
            else:
                request = parsed
                answer, unread = await self._answer(request, reader, writer)
                if request.wants_json and answer.status >= 400 and answer.content_type == TEXT:
                    error = json.dumps({"error": answer.body.decode().strip()})
                    answer = replace(answer, body=error.encode(), content_type=JSON)
        # A server without POST handlers receives only occasional monitoring requests, so it does not use keep-alive.
        more = bool(self._takers) and request is not None and not (unread or request.last or self._ending)
        head_only = request is not None and request.method == "HEAD"
        async with asyncio.timeout(TIMEOUT_S):
            writer.write(_head(answer, more) + (b"" if head_only else answer.body))
            await writer.drain()
        if unread:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LINGER_S):
                    writer.write_eof()
                    while await reader.read(REQUEST_BYTES_MAX):
                        pass
        return more

    async def _answer(
        self, request: _Request, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> tuple[Answer, bool]:
        """Return the response, and whether part of the request was left unread."""
        path, unread = request.path, request.length != 0
        if problem := self._foreign(request):
            return said(403, problem), unread
        page, taker = self._pages.get(path), self._takers.get(path)
        if taker is not None and request.method == "POST":
            if request.length is None:
                return said(411, "expected a Content-Length; a body in chunks is not supported"), unread
            if request.length > self._body_bytes_max:
                problem = f"the body has {request.length} bytes; at most {self._body_bytes_max} are allowed"
                return said(413, problem), unread
            async with self._bodies:
                if request.waits:
                    writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
                try:
                    async with asyncio.timeout(TIMEOUT_S):
                        body = await reader.readexactly(request.length)
                except TimeoutError:
                    return said(408, f"the body of {request.length} bytes did not arrive within {TIMEOUT_S:g} s"), True
                return await _made(path, partial(taker, body)), False
        if page is not None and request.method in ("GET", "HEAD"):
            async with asyncio.timeout(TIMEOUT_S):
                return await _made(path, page), unread
        if page is None and taker is None and (self._takers or request.method in ("GET", "HEAD")):
            return said(404, f"unknown path; the paths are {', '.join((*self._takers, *self._pages))}"), unread
        if taker is not None:
            return said(405, "this path supports only POST", Allow="POST"), unread
        return said(405, "this path supports only GET and HEAD", Allow="GET, HEAD"), unread

    def _foreign(self, request: _Request) -> str:
        """Return why the request may come from another web site, or an empty string if it is allowed."""
        name = re.sub(r":\d*$", "", request.host).strip("[]")
        checks_name = self._is_local or request.from_browser or request.path in self._browsed
        if checks_name and "." in name and name not in self._names and not _is_address(name):
            return f"{name} is not a known name of this server; {self._hint}"
        if request.origin and request.origin.partition("://")[2] != request.host:
            return "cross-origin requests are not allowed"
        return ""


def _is_address(name: str) -> bool:
    try:
        ip_address(name)
    except ValueError:
        return False
    return True


async def _made(path: str, answer: Page) -> Answer:
    try:
        return await answer()
    except Exception:
        log.exception("the handler for %s failed", path)
        return said(500, "internal server error; see the server's log")


def _parsed(text: bytes) -> _Request | Answer:
    first, *lines = text.decode("latin-1").removesuffix("\r\n\r\n").split("\r\n")
    words = first.split(" ")
    if len(words) != 3 or not words[2].startswith("HTTP/1."):
        return said(400, "expected an HTTP/1.1 request")
    headers: dict[str, str] = {}
    for line in lines:
        name, _, value = line.partition(":")
        name = name.lower()
        if name == "content-length" and name in headers:
            return said(400, "expected one Content-Length")
        headers[name] = value.strip()
    method, target, protocol = words
    length: int | None = 0 if method != "POST" else None
    if "transfer-encoding" in headers:
        length = None
    elif (told := headers.get("content-length")) is not None:
        if not told.isascii() or not told.isdigit() or len(told) > 18:
            return said(400, "Content-Length is not a valid number of bytes")
        length = int(told)
    last = protocol == "HTTP/1.0" or "close" in headers.get("connection", "").lower()
    waits = headers.get("expect", "").lower() == "100-continue"
    host, origin = headers.get("host", "").lower(), headers.get("origin", "").lower()
    from_browser = bool(origin) or headers.get("user-agent", "").startswith("Mozilla/")
    path = target.split("?", 1)[0]
    return _Request(method, path, length, waits, last, host, origin, _wants_json(headers), from_browser)


def _wants_json(headers: Mapping[str, str]) -> bool:
    """Return whether errors should be sent as JSON.

    Errors are JSON if the client's Accept header lists JSON, or if the client sends JSON and accepts any type. They
    remain plain text if the header ranks plain text above JSON.
    """
    weights: dict[str, float] = {}
    for one in headers.get("accept", "*/*").lower().split(","):
        found = re.search(r";\s*q=([01](?:\.[0-9]*)?)", one)
        weights[one.partition(";")[0].strip()] = float(found[1]) if found else 1.0
    posts_json = headers.get("content-type", "").lower().startswith(JSON)
    weight = weights.get(JSON, weights.get("application/*", weights.get("*/*", 0.0) if posts_json else 0.0))
    return weight > 0 and weight >= weights.get("text/plain", 0.0)


def _head(answer: Answer, more: bool) -> bytes:
    headers = {
        "Content-Type": answer.content_type,
        "Content-Length": str(len(answer.body)),
        "Cache-Control": "no-store",
        "X-Content-Type-Options": "nosniff",
        "Connection": "keep-alive" if more else "close",
        **answer.headers,
    }
    lines = [f"HTTP/1.1 {answer.status} {REASONS[answer.status]}"]
    lines += [f"{key}: {value}" for key, value in headers.items()]
    return ("\r\n".join(lines) + "\r\n\r\n").encode("latin-1")
