"""A child process: its log file, its signals, its end.

Invariants: no child runs on after this process has ended in any way: `atexit` kills and reaps them, and the kernel
sends SIGKILL to children whose parent thread has ended (PR_SET_PDEATHSIG, which the child sets before it executes the
command). So start processes on the main thread. Standard output and error go to one log file, which is kept. Must not
know: servers or workers.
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

# Runs in the child: asks for SIGKILL when the parent ends, checks that it has not ended already, resets all signals to
# their defaults (SIGINT is ignored in the background of a shell, SIGPIPE by Python), and executes the command.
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
    """A command that runs this one, with default signals, and ends it when this process ends, even if it is killed. The
    program must be a full path."""
    # -I -S: without packages this step takes about 10 ms.
    return [sys.executable, "-I", "-S", "-c", _BECOME, str(os.getpid()), *command]


def completed(command: Sequence[str], timeout_s: float, folder: Path | None = None) -> subprocess.CompletedProcess[str]:
    """Run a command to its end, with nothing to read. Raises subprocess.TimeoutExpired."""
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
    """What `Child` uses of a `subprocess.Popen`."""

    pid: int

    def poll(self) -> int | None: ...

    def wait(self) -> int: ...

    def send_signal(self, number: int, /) -> None: ...


def spawn(command: Sequence[str], log: BinaryIO, environment: Mapping[str, str]) -> Process:
    """Start a command that writes to the log. `environment`: in addition to that of this process."""
    return subprocess.Popen(
        tied(command),
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=subprocess.STDOUT,
        env={**os.environ, "PYTHONUNBUFFERED": "1", **environment},
        start_new_session=True,  # Ctrl-C reaches only this process, which ends its children in order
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
        """`time.monotonic()` of the latest start."""
        self._environment = dict(environment or {})
        self._process: Process | None = None
        self._log_start = 0

    # --- state

    @property
    def pid(self) -> int:
        """Of the latest start; 0 before the first."""
        return self._process.pid if self._process is not None else 0

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def code(self) -> int | None:
        """Exit status of the latest start, negative for a signal; None while it runs and before the first start."""
        return None if self._process is None else self._process.poll()

    def output(self) -> str:
        """What the latest start wrote so far."""
        try:
            with self.log.open("rb") as file:
                file.seek(self._log_start)
                return file.read().decode("utf-8", "replace")
        except FileNotFoundError:
            return ""

    def last_words(self) -> str:
        lines = [line for line in self.output().splitlines() if line.strip()]
        return "\n".join(lines[-LOG_TAIL_LINES:]) or "(it wrote nothing)"

    # --- acts

    def start(self) -> None:
        if self.running:
            raise ValueError(f"{self.name} runs already")
        self.log.parent.mkdir(parents=True, exist_ok=True)
        with self.log.open("ab") as log:
            self._log_start = log.tell()
            self.started_s = time.monotonic()
            # Ctrl-C is held back until the child is registered: otherwise only the kernel would end it.
            before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
            try:
                self._process = spawn(self.command, log, self._environment)
                _living.add(self)
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def kill(self) -> float:
        """kill -9, and reap. Returns the time (`time.monotonic()`) of the signal."""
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
        """SIGTERM, and kill -9 if it does not end in time. Returns the exit status."""
        if self._process is None:
            return 0
        if self.running:
            self._signal(signal.SIGCONT)  # a paused process would not handle the other one
            self._signal(signal.SIGTERM)
        if not self._ends(timeout_s):
            self.kill()
        return self._process.wait()

    def wait(self, timeout_s: float) -> int:
        """Wait for the exit status. Raises NotReady if it does not end in time."""
        if self._process is None:
            raise ValueError(f"{self.name} was never started")
        if not self._ends(timeout_s):
            raise NotReady(
                f"{self.name} did not end within {timeout_s:g} s",
                f"log {self.log}; its last words:\n{self.last_words()}",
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
        """Wait for a line of output that begins with `prefix`, since the latest start, and return it. The wait ends
        early, like a timeout, when `unless` returns true."""
        patience = Patience(timeout_s)
        while True:
            running = self.running  # before the output is read, so that everything is read that an ended process wrote
            for line in self.output().splitlines(keepends=True):
                if line.startswith(prefix) and line.endswith("\n"):
                    return line.rstrip("\n")
            if not running:
                raise Died(
                    f"{self.name} ended with {self.code} before it said {prefix.strip()!r}",
                    f"log {self.log}; its last words:\n{self.last_words()}",
                    code=self.code or 0,
                )
            if patience.over or unless():
                raise NotReady(
                    f"{self.name} did not say {prefix.strip()!r} within {timeout_s:g} s",
                    f"log {self.log}; its last words:\n{self.last_words()}",
                )
            time.sleep(POLL_S)

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None and self.running:
            self._process.send_signal(number)


def _reap_all() -> None:
    for child in list(_living):
        child.kill()


atexit.register(_reap_all)
