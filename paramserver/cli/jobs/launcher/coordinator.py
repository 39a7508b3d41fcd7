"""Decides when the workers of a job with --restart-together start and stop, on all machines.

The coordinator runs inside the launcher with node rank 0. Every launcher, including that one, has a connection to it
and follows its orders (see `together`). A failure therefore reaches all machines without a call to the servers.

Each message is a JSON list on one line. An incarnation is one run of all workers. A launcher sends:

- `hello TOKEN NODE_RANK` first. The token is published on the servers, so only their clients know it.
- `ready INCARNATION RESTARTS` when it has no processes left. The counters let a new coordinator continue counting.
- `failed CODE CAUSE`, `finished` or `stopping CAUSE` when its workers fail, succeed or receive a stop signal.

The coordinator sends `start INCARNATION RESTARTS PORT`, `kill RESTARTS CAUSE`, `stop CAUSE` and `end CODE CAUSE`.

Coordinating each restart through the servers would wait for polls and leases, and would fail while the servers are
unreachable. A store as in torchrun would make the launcher import PyTorch, in the workers' version.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import selectors
import socket
import time
from typing import Any

from paramserver.cli import codes
from paramserver.cli.jobs.launcher.job_setup import JobSetup
from paramserver.cli.jobs.launcher.restarts import Restarts
from paramserver.cli.jobs.launcher.workers import READ_BYTES
from paramserver.common import stop_notes

SILENCE_S = 15
"""A machine counts as lost after its kernel has not responded for this long."""


class Connection:
    """Sends and receives messages without blocking. Incoming data wakes `selector`."""

    def __init__(self, stream: socket.socket, selector: selectors.BaseSelector) -> None:
        self.lost = False
        self._stream, self._selector, self._rest = stream, selector, b""
        stream.setblocking(False)
        if stream.family != socket.AF_UNIX:
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option in (socket.TCP_NODELAY, socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
                stream.setsockopt(socket.IPPROTO_TCP, option, 1)
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, SILENCE_S)
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENCE_S * 1000)
        selector.register(stream, selectors.EVENT_READ)

    def send(self, *message: object) -> None:
        with contextlib.suppress(OSError):  # `receive` detects a broken connection
            self._stream.sendall(json.dumps(message).encode() + b"\n")

    def receive(self) -> list[Any]:
        """Return the messages that have arrived. Set `lost` if the connection has ended or carries other data."""
        try:
            data = self._stream.recv(READ_BYTES)
            *lines, self._rest = (self._rest + data).split(b"\n")
            self.lost = not data or len(self._rest) > READ_BYTES
            return [json.loads(line) for line in lines]
        except BlockingIOError:
            return []
        except OSError, ValueError, RecursionError:
            self.lost = True
            return []

    def peer(self) -> str:
        """Return the address of the other end, or "" if it is in this process or gone."""
        with contextlib.suppress(OSError, IndexError):
            return str(self._stream.getpeername()[0]).removeprefix("::ffff:")
        return ""

    def close(self) -> None:
        self._selector.unregister(self._stream)
        self._stream.close()


def _bound() -> socket.socket:
    """Bind a free port on all addresses. Another socket with SO_REUSEADDR can still listen on that port."""
    stream = socket.socket(socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET)
    if stream.family == socket.AF_INET6:
        stream.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    stream.bind(("", 0))
    return stream


class Coordinator:
    """Starts an incarnation when all launchers are ready, and ends it at the first failure."""

    def __init__(self, setup: JobSetup, timeout_s: float) -> None:
        self.token = secrets.token_hex(8)
        self.port = 0
        """The port for the other launchers. A job on one machine has none."""
        self._setup, self._timeout_s = setup, timeout_s
        self._selector: selectors.BaseSelector | None = None
        self._listener: socket.socket | None = None
        self._store: socket.socket | None = None
        """Reserves the current incarnation's MASTER_PORT."""
        self._connections: dict[Connection, int | None] = {}
        """The node rank of each connection, or None before its `hello`."""
        self._ready: set[int] = set()
        self._finished: set[int] = set()
        self._running = self._ended = False
        self._incarnation, self._restarts = -1, Restarts(setup.max_restarts, setup.restart_window_s)
        self._waiting_since_s: float | None = None
        self._held_back: tuple[object, ...] = ()
        """The `start` order, while only node rank 0 has received it."""
        if setup.nodes > 1:
            self._listener = _bound()
            self._listener.listen(setup.nodes + 16)
            self._listener.setblocking(False)
            self.port = self._listener.getsockname()[1]

    def attach(self, selector: selectors.BaseSelector) -> Connection:
        """Make incoming messages wake `selector`, and return the connection for this machine's launcher."""
        self._selector = selector
        if self._listener is not None:
            selector.register(self._listener, selectors.EVENT_READ)
        ours, theirs = socket.socketpair()
        self._connections[Connection(ours, selector)] = None
        return Connection(theirs, selector)

    def close(self) -> None:
        for stream in (self._listener, self._store, *(one._stream for one in self._connections)):
            if stream is not None:
                stream.close()

    def peers(self) -> list[str]:
        """Return the addresses of the other launchers."""
        return [one.peer() for one, node_rank in self._connections.items() if node_rank]

    def serve(self) -> None:
        """Handle all new connections and messages, without blocking."""
        if self._selector is None:  # other launchers can connect before `attach`, and wait in the listener's backlog
            return
        self.start_the_others()
        with contextlib.suppress(OSError):
            while self._listener is not None:
                self._connections[Connection(self._listener.accept()[0], self._selector)] = None
        for connection in list(self._connections):
            for message in connection.receive() if connection in self._connections else ():
                if (node_rank := self._connections[connection]) is not None:
                    self._handle(node_rank, *message)
                elif not self._admit(connection, message):
                    connection.lost = True
                    break
            if connection.lost:
                self._drop(connection)
        if not self._running and not self._ended:
            self._start_when_ready()

    def start_the_others(self) -> None:
        """Send the `start` order to the other machines. Call this as soon as rank 0 has started.

        Rank 0 gets this head start because a worker that finds MASTER_PORT closed sleeps for about half a second.
        """
        message, self._held_back = self._held_back, ()
        if message:
            self._send(message, range(1, self._setup.nodes))

    def _admit(self, connection: Connection, message: object) -> bool:
        match message:
            case ["hello", self.token, int(node_rank)]:
                for replaced in [one for one, rank in self._connections.items() if rank == node_rank]:
                    self._drop(replaced)
                self._connections[connection] = node_rank
                return True
        return False

    def _drop(self, connection: Connection) -> None:
        node_rank = self._connections.pop(connection)
        connection.close()
        if node_rank is not None:
            self._ready.discard(node_rank)
            self._handle(node_rank, "failed", codes.UNREACHABLE, f"the launcher of node rank {node_rank} was lost")

    def _handle(self, node_rank: int, kind: str, *fields: Any) -> None:
        if kind == "ready":
            self._ready.add(node_rank)
            self._incarnation = max(self._incarnation, fields[0])
            self._restarts.advance_to(fields[1])
        elif kind == "stopping":
            self._ready.discard(node_rank)
        if not self._running:  # the first failure has ended the incarnation, and later ones are its consequences
            return
        if kind == "finished":
            self._finished.add(node_rank)
            if len(self._finished) == self._setup.nodes:
                self._end(0, "")
        elif kind == "stopping":
            self._order("stop", *fields)
        elif kind == "failed":
            self._restart_or_end(*fields)

    def _restart_or_end(self, code: int, cause: str, obstacle: str = "") -> None:
        """Handle a failure. `obstacle` is why the job must not restart, if the failed machine knows a reason."""
        if obstacle := stop_notes.read(map(self._setup.session_file, range(self._setup.workers))) or obstacle:
            self._end(code, f"{cause}: {obstacle}")
        elif self._restarts.exhausted:
            self._end(code, f"{cause}: restart limit of {self._restarts.limit} reached")
        else:
            self._restarts.add()
            self._order("kill", self._restarts.total, cause)

    def _start_when_ready(self) -> None:
        self._waiting_since_s = self._waiting_since_s or time.monotonic()
        missing = ", ".join(str(one) for one in range(self._setup.nodes) if one not in self._ready)
        if not missing:
            # Reserve the new port before releasing the old one, so that no old worker can reach the new store.
            previous, self._store = self._store, _bound()
            if previous is not None:
                previous.close()
            self._incarnation += 1
            self._held_back = "start", self._incarnation, self._restarts.total, self._store.getsockname()[1]
            self._send(self._held_back, range(1))
            self._running, self._ready, self._finished, self._waiting_since_s = True, set(), set(), None
        elif self._listener is not None and time.monotonic() - self._waiting_since_s > self._timeout_s:
            cause = f"node rank {missing} was not ready within --join-timeout {self._timeout_s:g} s"
            self._end(codes.UNREACHABLE, f"{cause}; run the same command on every machine to resume")

    def _end(self, code: int, cause: str) -> None:
        self._ended = True
        self._order("end", code, cause)

    def _order(self, *message: object) -> None:
        self._running = False
        self._send(message, range(self._setup.nodes))

    def _send(self, message: tuple[object, ...], node_ranks: range) -> None:
        for connection, node_rank in self._connections.items():
            if node_rank in node_ranks:
                connection.send(*message)
