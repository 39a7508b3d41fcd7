"""Starts a worker process, forwards its output line by line, and reports how it exited."""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

READ_BYTES = 1 << 16
DRAIN_BYTES = 1 << 20
"""The maximum number of bytes to read from the pipe of a worker that has exited. It exceeds a pipe's capacity."""
_PR_SET_PDEATHSIG = 1
libc = ctypes.CDLL(None)

Streams = tuple[int, int]
"""The descriptors that become a process's standard output and error."""


LINE_BYTES_MAX = 1 << 16
_ENDS = re.compile(rb"\r\n|\n|\r(?=.)", re.DOTALL)
"""Matches a line ending. A carriage return at the end of the data does not match yet, because a newline may follow."""


class LineForwarder:
    """Splits the bytes from a worker's pipe into lines, and writes each line with a prefix.

    Each line is written in one call, so lines of different workers are never interleaved. A line longer than
    `LINE_BYTES_MAX` is split, which limits memory use. A carriage return also ends a line, so that progress bars
    appear.
    """

    def __init__(self, prefix: bytes, out: BinaryIO) -> None:
        self._prefix = prefix
        self._out = out
        self._rest = b""

    def feed(self, data: bytes) -> None:
        text, start = self._rest + data, 0
        whole: list[bytes] = []
        for end in _ENDS.finditer(text):
            line = text[start : end.start()]
            start = end.end()
            if line or end.group().endswith(b"\n"):  # skip the empty line before a progress bar's first "\r"
                whole.append(line)
        self._rest = text[start:]
        while len(self._rest) > LINE_BYTES_MAX:
            whole.append(self._rest[:LINE_BYTES_MAX])
            self._rest = self._rest[LINE_BYTES_MAX:]
        if whole:
            self._write(whole)

    def end(self) -> None:
        """Write the final incomplete line after the pipe has closed."""
        rest, self._rest = self._rest.rstrip(b"\r"), b""
        if rest:
            self._write([rest])

    def _write(self, lines: list[bytes]) -> None:
        self._out.write(b"".join(self._prefix + line + b"\n" for line in lines))
        self._out.flush()


class Process:
    """A child process of the launcher. Each such process is the leader of its own session.

    `popen` is None if the launcher did not start the process itself, but adopted it as an orphan.
    """

    def __init__(self, pid: int, popen: subprocess.Popen[bytes] | None = None) -> None:
        self.pid = pid
        self._popen = popen
        self._reaped = False

    def code(self) -> int | None:
        """Return the exit status, which is negative for a signal, or None if the process is still running.

        This does not reap the process, so its id cannot be reused yet.
        """
        found = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if found is None:
            return None
        return found.si_status if found.si_code == os.CLD_EXITED else -found.si_status

    def signal(self, number: int) -> None:
        """Send a signal to the process group."""
        if not self._reaped:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, number)

    def kill(self) -> None:
        """Kill the process group, and reap the process."""
        if self._reaped:
            return
        self.signal(signal.SIGKILL)
        self._reaped = True
        if self._popen is None:
            os.waitpid(self.pid, 0)
        else:
            self._popen.wait()


def spawn(command: Sequence[str], environment: Mapping[str, str], streams: Streams, *keep: int) -> Process:
    """Start a process that the kernel kills when the launcher exits. Call this on the main thread."""
    parent = os.getpid()

    def tie() -> None:
        # This runs in the child before it executes the command. It is safe because the launcher has only one thread.
        libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(1)

    popen = subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=streams[0],
        stderr=streams[1],
        env=environment,
        start_new_session=True,  # only the launcher receives Ctrl-C, and forwards it
        preexec_fn=tie,
        pass_fds=keep,
    )
    return Process(popen.pid, popen)


class Worker:
    """One run of a worker. The constructor calls `start` to create the process.

    If `log` is set, the worker's output is appended to that file. Otherwise each line gets the rank as a prefix and
    goes to `outputs`, which holds standard output and standard error.
    """

    def __init__(
        self, rank: int, start: Callable[[Streams], Process], log: Path | None, outputs: Sequence[BinaryIO]
    ) -> None:
        self.rank = rank
        self.started_s = time.monotonic()
        self.code: int | None = None
        """The exit status, once the process has exited. Its descendants may still be running."""
        self.kill_at_s: float | None = None
        self.asked_to_stop = self.killed = False
        self.warned_s: float | None = None
        """The monotonic time at which the launcher last forwarded a preemption warning (SIGUSR1 or SIGUSR2)."""
        self.pipes: dict[int, LineForwarder] = {}
        with contextlib.ExitStack() as stack:
            streams = []
            for output in outputs:
                if log is None:
                    read, write = os.pipe()
                    os.set_blocking(read, False)
                    self.pipes[read] = LineForwarder(f"[{rank}] ".encode(), output)
                else:
                    write = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
                stack.callback(os.close, write)
                streams.append(write)
            self.process = start((streams[0], streams[1]))

    def forward(self, pipe: int) -> int:
        """Forward the data that is in the pipe now. Return the number of bytes, which is 0 at end of file."""
        data = os.read(pipe, READ_BYTES)
        self.pipes[pipe].feed(data)
        return len(data)

    def close(self) -> None:
        """Forward the remaining output, and close the pipes."""
        for pipe, lines in self.pipes.items():
            left = DRAIN_BYTES
            with contextlib.suppress(BlockingIOError):
                while left > 0 and (got := self.forward(pipe)):
                    left -= got
            lines.end()
            os.close(pipe)


def how_it_ended(code: int) -> str:
    """Describe an exit status, which is negative for a signal."""
    if code >= 0:
        return f"exited with code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"
