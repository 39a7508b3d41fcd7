"""Protects commands from a closed output pipe, as in `paramserver status | head`.

A closed pipe changes neither what a command does nor its exit code. The exception is `paramserver launch`, which writes
its workers' output directly to the underlying byte streams and stops the job if they are closed.

Every command imports this module at startup, so it must not import slow modules.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from typing import Any, TextIO


class _Stream:
    """A text stream that discards output after a write has raised `tolerated`."""

    def __init__(self, stream: TextIO, tolerated: type[OSError]) -> None:
        self._stream = stream
        self._tolerated = tolerated
        self.unread = False

    def write(self, text: str) -> int:
        try:
            return self._stream.write(text)
        except self._tolerated:
            self._drop()
            return len(text)

    def flush(self) -> None:
        try:
            self._stream.flush()
        except self._tolerated:
            self._drop()

    def _drop(self) -> None:
        self.unread = True
        drop(self._stream)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextlib.contextmanager
def outlasting_readers() -> Iterator[None]:
    """Wrap standard output so that printing never raises BrokenPipeError.

    Standard error also survives other failures, such as a closed terminal, because there is nowhere to report them.
    """
    stdout, stderr = _Stream(sys.stdout, BrokenPipeError), _Stream(sys.stderr, OSError)
    with contextlib.redirect_stdout(stdout), contextlib.redirect_stderr(stderr):
        yield


def unread() -> bool:
    """Return whether the reader of standard output has closed the pipe. A command that only prints can then stop."""
    return isinstance(sys.stdout, _Stream) and sys.stdout.unread


def drop(stream: TextIO) -> None:
    """Redirect a stream to /dev/null, so that Python reports no error when it flushes the stream at exit."""
    try:
        number = stream.fileno()
    except OSError, ValueError:
        return  # the stream has no descriptor, for example because a test captures it
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, number)
    os.close(null)
