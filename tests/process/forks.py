"""Starts test servers, workers and commands as forks of a process that has already imported them (`fork_server.py`).

The tests start hundreds of processes, and imports dominate the startup time. A fork runs the same command line and has
its own signals, log and exit status. Other programs start normally, as do commands with variables that
imports read.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any, BinaryIO

from paramserver.lab.chaos.reference import ONE_THREAD
from paramserver.numerics import kernels
from paramserver.processes.child import LOOK_S, Process, completed, spawn, tied
from paramserver.processes.patience import Patience

ROOT = Path(__file__).resolve().parents[2]
MODULES = ("paramserver", "benchmarks.", "tests.process.")
"""Prefixes of the modules that run in forks."""
DEFAULT_ENVIRONMENT = {**ONE_THREAD, "PYTHONPATH": str(ROOT)}
"""Other settings that a forked command may request. Every fork has one BLAS thread and imports from the repository."""
HASH_SEEDS = 2
"""The number of fork servers that alternate, so that a cluster's replicas do not all share a hash seed."""
WHOLE_LINES = Path(__file__).with_name("whole_lines")


def is_read_late(variable: str) -> bool:
    """Return whether no import reads the variable, so that it may differ between forks of one fork server."""
    return variable.startswith(("PARAMSERVER_", "PYTEST_")) and variable != kernels.VARIABLE


def with_whole_lines(environment: Mapping[str, str]) -> dict[str, str]:
    """The environment of a child whose threads cannot split each other's lines of output."""
    path = environment.get("PYTHONPATH", os.environ.get("PYTHONPATH"))
    return {**environment, "PYTHONPATH": os.pathsep.join(filter(None, (path, str(WHOLE_LINES))))}


class Fork:
    """A `Process` that receives its process ID and later its exit status over a socket."""

    def __init__(self, reports: socket.socket) -> None:
        self._reports = reports
        weakref.finalize(self, reports.close).atexit = False  # The harness still waits for children at exit.
        self._lock = threading.Lock()
        self._code: int | None = None
        report = reports.recv(32)
        assert report, "the fork server has exited; see its standard error"
        self.pid = int(report)

    def poll(self) -> int | None:
        with self._lock, contextlib.suppress(BlockingIOError):
            if self._code is None:
                # An empty read means that the fork server has exited, which kills its forks.
                self._code = int(self._reports.recv(32, socket.MSG_DONTWAIT) or -signal.SIGKILL)
        return self._code

    def wait(self, timeout_s: float = math.inf) -> int:
        ready, patience = select.poll(), Patience(timeout_s)
        ready.register(self._reports, select.POLLIN)
        while (code := self.poll()) is None:
            if patience.over:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout_s)
            ready.poll(1000 * LOOK_S)
        return code

    def send_signal(self, number: int, /) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)


class ForkServer:
    def __init__(self, environment: Mapping[str, str]) -> None:
        self._requests, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            command = tied([sys.executable, "-u", "-m", "tests.process.fork_server"])
            self._process = subprocess.Popen(command, stdin=theirs, env=environment, start_new_session=True)

    @property
    def running(self) -> bool:
        return self._process.poll() is None

    def fork(self, args: Sequence[str], out: IO[Any], errors: IO[Any], environment: Mapping[str, str]) -> Fork:
        request = json.dumps({"words": args, "environment": environment}).encode()
        reports, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            socket.send_fds(self._requests, [request], [out.fileno(), errors.fileno(), theirs.fileno()])
        return Fork(reports)

    def close(self) -> None:
        self._requests.close()
        self._process.kill()
        self._process.wait()


class Forks:
    def __init__(self) -> None:
        self._servers: dict[object, ForkServer] = {}
        self._started = 0

    def spawn(self, command: Sequence[str], log: BinaryIO, environment: Mapping[str, str]) -> Process:
        """Start a command, as a fork if possible. This replaces `paramserver.processes.child.spawn`."""
        if (fork := self._fork(command, log, log, environment)) is None:
            return spawn(command, log, with_whole_lines(environment))
        return fork

    def completed(self, command: Sequence[str], timeout_s: float) -> subprocess.CompletedProcess[str]:
        """Run a command to its end, as a fork if possible. This serves `Cluster.command`."""
        with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as errors:
            if (fork := self._fork(command, out, errors, {})) is None:
                return completed(command, timeout_s)
            try:
                code = fork.wait(timeout_s)
            finally:
                fork.send_signal(signal.SIGKILL)
            out.seek(0)
            errors.seek(0)
            return subprocess.CompletedProcess(command, code, out.read(), errors.read())

    def _fork(
        self, command: Sequence[str], out: IO[Any], errors: IO[Any], environment: Mapping[str, str]
    ) -> Fork | None:
        ours = tuple(command[:2]) == (sys.executable, "-m") and command[2].startswith(MODULES)
        requested = {name: value for name, value in environment.items() if not is_read_late(name)}
        is_default = requested.items() <= DEFAULT_ENVIRONMENT.items()
        on_main_thread = (
            threading.current_thread() is threading.main_thread()
        )  # A fork server dies with its parent thread.
        if not (ours and is_default and on_main_thread) or Path.cwd() != ROOT:
            return None
        # BLAS threads would not survive the fork.
        early = {name: value for name, value in os.environ.items() if not is_read_late(name)} | ONE_THREAD
        late = {name: value for name, value in {**os.environ, **environment}.items() if is_read_late(name)}
        self._started += 1
        key = (frozenset(early.items()), self._started % HASH_SEEDS)
        if key not in self._servers or not self._servers[key].running:
            self._servers[key] = ForkServer(with_whole_lines(early))
        return self._servers[key].fork(command[2:], out, errors, late)

    def close(self) -> None:
        for server in self._servers.values():
            server.close()
