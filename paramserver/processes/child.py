"""Starts, signals and reaps child processes. A child's standard output and error go to one log file.

No child outlives this process. If this process exits normally, an `atexit` handler kills and reaps the children.
Otherwise the kernel sends them SIGKILL, because each child sets PR_SET_PDEATHSIG. The kernel sends that signal when the
parent *thread* ends, so start children on the main thread.
"""

from __future__ import annotations

import atexit
import os
import signal
import subprocess
import sys
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO, Protocol

from paramserver.processes.errors import Died, NotReady
from paramserver.processes.patience import LOOK_S, Patience

POLL_S = 0.005
LOG_TAIL_LINES = 8
TERMINATE_TIMEOUT_S = 10.0

# This script runs in the child before its command. It asks the kernel to kill the child when the parent exits. The
# parent may have exited before that request, so the script then checks that the parent is alive. The script also resets
# all signal handlers, because the child would inherit ignored signals: a shell ignores SIGINT in background jobs, and
# Python ignores SIGPIPE.
_BECOME = """
import ctypes, os, signal, sys
ctypes.CDLL(None).prctl(1, signal.SIGKILL)
if os.getppid() != int(sys.argv[1]):
    os._exit(1)
for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
    signal.signal(number, signal.SIG_DFL)
signal.pthread_sigmask(signal.SIG_SETMASK, ())
os.execv(sys.argv[2], sys.argv[2:])
"""


def tied(command: Sequence[str]) -> list[str]:
    """Wrap `command` so that it starts with default signal handlers and is killed when this process exits.

    The program must be given by its full path.
    """
    # -I and -S skip the site packages, so the wrapper takes only about 10 ms.
    return [sys.executable, "-I", "-S", "-c", _BECOME, str(os.getpid()), *command]


def completed(command: Sequence[str], timeout_s: float, folder: Path | None = None) -> subprocess.CompletedProcess[str]:
    """Run a command with empty input, and capture its output. Raises subprocess.TimeoutExpired."""
    patience = Patience(timeout_s)
    piped = subprocess.PIPE
    with subprocess.Popen(
        tied(command), stdin=subprocess.DEVNULL, stdout=piped, stderr=piped, text=True, cwd=folder
    ) as process:
        while True:
            try:
                out, err = process.communicate(timeout=LOOK_S)
                return subprocess.CompletedProcess(command, process.returncode, out, err)
            except subprocess.TimeoutExpired:
                if patience.over:
                    process.kill()
                    raise


class Process(Protocol):
    """The part of `subprocess.Popen` that `Child` uses."""

    pid: int

    def poll(self) -> int | None: ...

    def wait(self) -> int: ...

    def send_signal(self, number: int, /) -> None: ...


def spawn(command: Sequence[str], log: BinaryIO, environment: Mapping[str, str]) -> Process:
    """Start a command that writes to `log`. `environment` is added to the environment of this process."""
    return subprocess.Popen(
        tied(command),
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=subprocess.STDOUT,
        env={**os.environ, "PYTHONUNBUFFERED": "1", **environment},
        start_new_session=True,  # Ctrl-C reaches only this process, which then stops its children in order.
    )


_living: weakref.WeakSet[Child] = weakref.WeakSet()


class Child:
    """A command that can be started, killed, paused and started again. All starts write to the same log."""

    def __init__(
        self, name: str, command: Sequence[str], log: Path, *, environment: Mapping[str, str] | None = None
    ) -> None:
        self.name = name
        self.command = tuple(command)
        self.log = log
        self.started_s = 0.0
        """The `time.monotonic()` of the latest start."""
        self._environment = dict(environment or {})
        self._process: Process | None = None
        self._log_start = 0

    # --- state

    @property
    def pid(self) -> int:
        """The process id of the latest start, or 0 before the first."""
        return self._process.pid if self._process is not None else 0

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def code(self) -> int | None:
        """The exit status, which is negative for a signal. It is None before the first start and while running."""
        return None if self._process is None else self._process.poll()

    def output(self) -> str:
        """Return the output since the latest start."""
        try:
            with self.log.open("rb") as file:
                file.seek(self._log_start)
                return file.read().decode("utf-8", "replace")
        except FileNotFoundError:
            return ""

    def last_words(self) -> str:
        lines = [line for line in self.output().splitlines() if line.strip()]
        return "\n".join(lines[-LOG_TAIL_LINES:]) or "(it wrote nothing)"

    # --- actions

    def start(self) -> None:
        if self.running:
            raise ValueError(f"{self.name} is already running")
        self.log.parent.mkdir(parents=True, exist_ok=True)
        with self.log.open("ab") as log:
            self._log_start = log.tell()
            self.started_s = time.monotonic()
            # Block Ctrl-C until the child is registered, so that the `atexit` handler can reap it.
            before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
            try:
                self._process = spawn(self.command, log, self._environment)
                _living.add(self)
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def kill(self) -> float:
        """Send SIGKILL and reap the process. Return the `time.monotonic()` of the signal."""
        at_s = time.monotonic()
        if self._process is not None:
            self._process.send_signal(signal.SIGKILL)
            self._process.wait()
        return at_s

    def pause(self) -> None:
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    def interrupt(self) -> None:
        self._signal(signal.SIGINT)

    def terminate(self, timeout_s: float = TERMINATE_TIMEOUT_S) -> int:
        """Send SIGTERM, and SIGKILL if the process does not exit in time. Return the exit status."""
        if self._process is None:
            return 0
        if self.running:
            self._signal(signal.SIGCONT)  # A paused process would not handle SIGTERM.
            self._signal(signal.SIGTERM)
        if not self._ends(timeout_s):
            self.kill()
        return self._process.wait()

    def wait(self, timeout_s: float) -> int:
        """Wait for the process to exit, and return its exit status. Raises NotReady on timeout."""
        if self._process is None:
            raise ValueError(f"{self.name} was never started")
        if not self._ends(timeout_s):
            raise NotReady(
                f"{self.name} did not exit within {timeout_s:g} s",
                f"last lines of {self.log}:\n{self.last_words()}",
            )
        return self._process.wait()

    def _ends(self, timeout_s: float) -> bool:
        patience = Patience(timeout_s)
        while self.running:
            if patience.over:
                return False
            time.sleep(POLL_S)
        return True

    def await_line(self, prefix: str, timeout_s: float, unless: Callable[[], bool] = lambda: False) -> str:
        """Wait for an output line that begins with `prefix`, and return it. Only the latest start counts.

        Raises Died if the process exits first. Raises NotReady on timeout, or as soon as `unless` returns true.
        """
        patience = Patience(timeout_s)
        while True:
            # Check this before reading, so that the last output of an exited process is not missed.
            running = self.running
            for line in self.output().splitlines(keepends=True):
                if line.startswith(prefix) and line.endswith("\n"):
                    return line.rstrip("\n")
            if not running:
                raise Died(
                    f"{self.name} exited with {self.code} before it printed {prefix.strip()!r}",
                    f"last lines of {self.log}:\n{self.last_words()}",
                    code=self.code or 0,
                )
            if patience.over or unless():
                raise NotReady(
                    f"{self.name} did not print {prefix.strip()!r} within {timeout_s:g} s",
                    f"last lines of {self.log}:\n{self.last_words()}",
                )
            time.sleep(POLL_S)

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None and self.running:
            self._process.send_signal(number)


def _reap_all() -> None:
    for child in list(_living):
        child.kill()


atexit.register(_reap_all)
