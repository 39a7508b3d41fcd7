"""Overloads a cluster with many clients in one process, using only the public API.

Half of the clients push to their own models, and the other half pull the first of these models. When all clients are
connected, the process lowers its CPU priority, prints `ready`, and sends requests as fast as it can.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import threading
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import paramserver
from paramserver.errors import ParameterServerError

CONNECT_S = 20.0
CALL_S = 2.0
ELEMENTS = 1 << 16
BLOCK_BYTES = 1 << 16


# The clients represent other machines, so they get the lowest priority and leave the CPU to the servers.

NICE = 19
_GROUP = Path("/proc/self/autogroup")


def yield_to_servers(nice: int = NICE) -> None:
    """Lower the priority of all threads of this process, so that the servers get the CPU first.

    With `sched_autogroup`, the kernel first divides CPU time among sessions, and a nice value only matters within a
    session (man 7 sched). Each child process has its own session, so this also sets the session's nice value.

    Call this after all setup is done, because the process gets hardly any CPU time afterwards on a busy machine.
    """
    # Repeat, because new threads may have started meanwhile.
    while eager := [thread for thread in _threads() if _nice_of(thread) < nice]:
        for thread in eager:
            with contextlib.suppress(ProcessLookupError):
                os.setpriority(os.PRIO_PROCESS, thread, nice)
    try:
        _GROUP.write_text(str(nice))
    except OSError:
        pass  # This kernel has no autogroups.


def _threads() -> list[int]:
    """Return the ids of this process's threads. On Linux, each thread has its own nice value."""
    return [int(name) for name in os.listdir("/proc/self/task")]


def _nice_of(thread: int) -> int:
    try:
        return os.getpriority(os.PRIO_PROCESS, thread)
    except ProcessLookupError:
        return NICE  # The thread has exited.


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", required=True)
    parser.add_argument("--clients", type=int, required=True)
    parser.add_argument("--sessions", type=Path, required=True, help="directory for the clients' session files")
    options = parser.parse_args()
    clients = Clients(options.servers, options.sessions)
    halves = max(1, options.clients // 2)
    clients.start([partial(clients.push, number) for number in range(halves)])
    clients.start([clients.pull] * halves)
    yield_to_servers()
    clients.go.set()
    print("ready", flush=True)
    threading.Event().wait()


class Clients:
    """Runs each client on its own thread. A client connects, waits for `go`, and then sends requests forever."""

    def __init__(self, servers: str, sessions: Path) -> None:
        self.go = threading.Event()
        self._servers = servers
        self._sessions = sessions
        self._up = threading.Semaphore(0)

    def start(self, clients: Sequence[Callable[[], None]]) -> None:
        """Start a thread per client, and return when all of them are waiting for `go`."""
        for one in clients:
            threading.Thread(target=one, daemon=True).start()
        for _ in clients:
            self._up.acquire()

    def _prepared(self) -> None:
        self._up.release()
        self.go.wait()

    def push(self, number: int) -> None:
        name = f"flood-{number}"
        client = connected(self._servers, session_file=self._sessions / f"{name}.session")
        model = persist(lambda: client.model(
            name, {"weights": (ELEMENTS,)}, optimizer=paramserver.sgd(1e-3), rank=0, block_bytes=BLOCK_BYTES,
            initial=lambda: {"weights": np.zeros(ELEMENTS, np.float32)},
        ))  # fmt: skip
        gradient, out, begun = model.buffer(), persist(model.pull), False
        gradient["weights"][:] = 1e-3
        self._prepared()
        while True:
            try:
                future = model.resume(timeout=CALL_S) if begun else model.push_pull(gradient, out=out, timeout=CALL_S)
                begun = True
                future.result()
                begun = False
            except ParameterServerError:
                pass  # The overloaded cluster rejected the request, so try again.

    def pull(self) -> None:
        client = connected(self._servers)
        model = persist(lambda: client.model("flood-0"))
        out = persist(model.pull)
        self._prepared()
        while True:
            try:
                model.pull(min_version=0, out=out, timeout=CALL_S)
            except ParameterServerError:
                pass


def connected(servers: str, **options: Any) -> paramserver.Client:
    return persist(lambda: paramserver.connect(servers, timeout=CONNECT_S, **options))


def persist[T](call: Callable[[], T]) -> T:
    """Retry `call` until it succeeds. The parent process limits the total time while it waits for `ready`."""
    while True:
        try:
            return call()
        except ParameterServerError as error:
            print(f"retrying after: {error}", flush=True)


if __name__ == "__main__":
    main()
