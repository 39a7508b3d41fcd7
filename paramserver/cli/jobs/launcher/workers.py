"""Starts a worker process, forwards its output line by line, and reports how it exited."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

from paramserver.processes import tree

READ_BYTES = 1 << 16
DRAIN_BYTES = 1 << 20
"""The maximum number of bytes to read from the pipe of a worker that has exited. It exceeds a pipe's capacity."""

Streams = tuple[int, int]
"""The descriptors that become a process's standard output and error."""


LINE_BYTES_MAX = 1 << 16
PROGRESS_S = 30.0
"""Unless the output is a terminal, an unfinished progress bar is printed at most this often."""
_UP, _ERASE = b"\x1b[A", b"\r\x1b[K"
_NO_WRAP, _WRAP = b"\x1b[?7l", b"\x1b[?7h"


class LineForwarder:
    """Splits the bytes from a worker's pipe into lines, and writes each line with a prefix.

    Each line is written in one call, so lines of different workers are never interleaved. A line longer than
    `LINE_BYTES_MAX` is split, which limits memory use. A carriage return replaces the text before it. A terminal shows
    the latest such progress bar in its last line.
    """

    def __init__(self, prefix: bytes, out: BinaryIO) -> None:
        self._prefix, self._out, self._terminal = prefix, out, out.isatty()
        self._rest = b""
        self._printed_s = time.monotonic()

    def feed(self, data: bytes) -> None:
        if not self._rest:
            self._printed_s = time.monotonic()
        # A nested bar of tqdm moves the cursor up after each update, and down again before the next.
        text = re.sub(rb"(?:\x1b\[A)+\n+", b"\r", self._rest + data)
        *lines, self._rest = text.split(b"\n")
        self._rest = self._rest[max(0, self._rest.rstrip(b"\r").rfind(b"\r")) :]
        while len(self._rest) > LINE_BYTES_MAX:
            lines.append(self._rest[:LINE_BYTES_MAX])
            self._rest = self._rest[LINE_BYTES_MAX:]
        bar = _visible(self._rest) if b"\r" in self._rest else b""
        if bar and not self._terminal and time.monotonic() - self._printed_s >= PROGRESS_S:
            self._printed_s = time.monotonic()
            lines.append(bar)
        self._write(lines, _NO_WRAP + self._prefix + bar + _WRAP if bar and self._terminal else b"")

    def end(self) -> None:
        """Write the final incomplete line after the pipe has closed."""
        rest, self._rest = _visible(self._rest), b""
        self._write([rest] if rest else [])

    def _write(self, lines: list[bytes], bar: bytes = b"") -> None:
        if text := b"".join(self._prefix + _visible(line) + b"\n" for line in lines) + bar:
            self._out.write(_ERASE * self._terminal + text)
            self._out.flush()


def _visible(line: bytes) -> bytes:
    return line.replace(_UP, b"").rstrip(b"\r").rpartition(b"\r")[2]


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
        tree.exit_with(parent)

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
        self.asked_to_stop = self.killed = self.aborted = False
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
