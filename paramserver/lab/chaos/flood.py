"""Ten times the load: `python -m paramserver.lab.chaos.flood`, many clients in one process, by the public API alone.

Half push models of their own, half pull the one of the first, all as fast as they may, from when all of them have what
they need. Then it runs at the lowest priority: its clients stand for other machines. Says `ready` once all are at work.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import threading
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

import paramserver
from paramserver.worker.errors import ParameterServerError

T = TypeVar("T")
CONNECT_S = 20.0
CALL_S = 2.0
ELEMENTS = 1 << 16
BLOCK_BYTES = 1 << 16


# Lowers the priority of processes that stand for other machines, so that they do not take the servers' CPU time.
#
# Must not know: what the processes do.

NICE = 19
_GROUP = Path("/proc/self/autogroup")


def yield_to_servers(nice: int = NICE) -> None:
    """From now on all threads of this process run only when no server wants to. If the kernel first divides the CPUs
    among sessions (`sched_autogroup`), a nice value counts only within a session, and each child of the harness has one
    of its own (man 7 sched). So the nice value of the session is set, too.

    Call this after the process has prepared everything: if the machine is busy it gets hardly any time afterwards."""
    while eager := [thread for thread in _threads() if _nice_of(thread) < nice]:  # new ones may have come meanwhile
        for thread in eager:
            with contextlib.suppress(ProcessLookupError):
                os.setpriority(os.PRIO_PROCESS, thread, nice)
    try:
        _GROUP.write_text(str(nice))
    except OSError:
        pass  # There are no such groups.


def _threads() -> list[int]:
    """A nice value is a thread's own, and threads that it starts inherit it."""
    return [int(name) for name in os.listdir("/proc/self/task")]


def _nice_of(thread: int) -> int:
    try:
        return os.getpriority(os.PRIO_PROCESS, thread)
    except ProcessLookupError:
        return NICE  # it ended


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", required=True)
    parser.add_argument("--clients", type=int, required=True)
    parser.add_argument("--sessions", type=Path, required=True, help="folder: who comes again takes up its models")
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
    """Each a thread, which waits for `go` between its preparations and its load."""

    def __init__(self, servers: str, sessions: Path) -> None:
        self.go = threading.Event()
        self._servers = servers
        self._sessions = sessions
        self._up = threading.Semaphore(0)

    def start(self, clients: Sequence[Callable[[], None]]) -> None:
        """Returns when all are prepared."""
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
                pass  # it is refused, and comes again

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


def persist(call: Callable[[], T]) -> T:
    """On a busy machine a call may not be done in its time. Whoever waits for `ready` says how long that may take."""
    while True:
        try:
            return call()
        except ParameterServerError as error:
            print(f"again: {error}", flush=True)


if __name__ == "__main__":
    main()
