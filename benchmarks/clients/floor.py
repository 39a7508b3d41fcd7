"""The floor: three Python servers that log, replicate and apply pushes without any protocol.

    python -m benchmarks.clients.floor DIRECTORY PORT [FOLLOWER_PORT...]

The leader logs all waiting pushes with one write and one sync, and sends them to two followers that do the same. It
responds once one follower has synced. All three apply every push. A lookup confirms no leadership.
"""

from __future__ import annotations

import os
import selectors
import socket
import sys
import time
from multiprocessing.connection import Connection
from typing import Any

import numpy as np

from benchmarks.clients.workload import DIM, Store

LOG_BYTES = 32 << 20
LOOKUP, LOOKUP_TRAINED, DENSE, PUSH = range(4)
WORD = 8


def connected(port: int) -> Connection:
    """Connect to a server, and wait for it to listen if necessary."""
    while True:
        try:
            return _messages(socket.create_connection(("127.0.0.1", port)))
        except ConnectionRefusedError:
            time.sleep(0.05)


def _messages(link: socket.socket) -> Connection:
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return Connection(link.detach())


def call(link: Connection, method: str, first: np.ndarray, second: Any = None) -> np.ndarray:
    """Call a method of the leader's `Store`."""
    kind = {"lookup": LOOKUP_TRAINED if second is True else LOOKUP, "dense": DENSE, "push": PUSH}[method]
    link.send_bytes(b"".join([kind.to_bytes(WORD, "little"), first.data, second.data if kind == PUSH else b""]))
    return np.frombuffer(link.recv_bytes(), np.float32).reshape(-1, DIM)


def _execute(store: Store, request: bytes | memoryview) -> bytes:
    kind, body = request[0], memoryview(request)[WORD:]
    if kind == DENSE:
        return store.dense(np.frombuffer(body, np.float32)).tobytes()
    if kind != PUSH:
        return store.lookup(np.frombuffer(body, np.int64), kind == LOOKUP_TRAINED).tobytes()
    count = len(body) // (WORD + 4 * DIM)
    store.push(np.frombuffer(body, np.int64, count), np.frombuffer(body[WORD * count :], np.float32).reshape(-1, DIM))
    return b""


class _Log:
    def __init__(self, path: str) -> None:
        self._file = os.open(path, os.O_CREAT | os.O_WRONLY)
        self.append(bytes(LOG_BYTES))

    def append(self, data: bytes) -> None:
        if os.lseek(self._file, 0, os.SEEK_CUR) + len(data) > LOG_BYTES:
            os.lseek(self._file, 0, os.SEEK_SET)
        os.write(self._file, data)
        os.fdatasync(self._file)


def _follow(listener: socket.socket, log: _Log) -> None:
    store, leader = Store(), _messages(listener.accept()[0])
    while True:
        log.append(data := leader.recv_bytes())
        leader.send_bytes(b"")
        rest = memoryview(data)
        while rest:
            end = WORD + int.from_bytes(rest[:WORD], "little")
            _execute(store, rest[WORD:end])
            rest = rest[end:]


def _lead(listener: socket.socket, log: _Log, followers: list[Connection]) -> None:
    store, selector = Store(), selectors.DefaultSelector()
    selector.register(listener, selectors.EVENT_READ)
    while True:
        pushes: list[tuple[Any, bytes]] = []
        ready: list[Any] = [key.fileobj for key, _ in selector.select()]
        for link in ready:
            if link is listener:
                selector.register(_messages(listener.accept()[0]), selectors.EVENT_READ)
                continue
            try:
                request = link.recv_bytes()
            except EOFError, OSError:
                selector.unregister(link)
                continue
            if request[0] in (DENSE, PUSH):
                pushes.append((link, request))
            else:
                link.send_bytes(_execute(store, request))
        if pushes:
            data = b"".join(len(request).to_bytes(WORD, "little") + request for _, request in pushes)
            for follower in followers:
                follower.send_bytes(data)
            log.append(data)
            followers[0].recv_bytes()
            for link, request in pushes:
                link.send_bytes(_execute(store, request))
            followers[1].recv_bytes()


def main(directory: str, port: str, *followers: str) -> None:
    listener, log = socket.create_server(("127.0.0.1", int(port)), backlog=1024), _Log(f"{directory}/{port}")
    if followers:
        _lead(listener, log, [connected(int(one)) for one in followers])
    else:
        _follow(listener, log)


if __name__ == "__main__":
    main(*sys.argv[1:])
