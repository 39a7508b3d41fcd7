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
    """A text stream that discards output after the reader has closed the pipe."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self.unread = False

    def write(self, text: str) -> int:
        try:
            return self._stream.write(text)
        except BrokenPipeError:
            self._drop()
            return len(text)

    def flush(self) -> None:
        try:
            self._stream.flush()
        except BrokenPipeError:
            self._drop()

    def _drop(self) -> None:
        self.unread = True
        drop(self._stream)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextlib.contextmanager
def outlasting_readers() -> Iterator[None]:
    """Wrap standard output and standard error so that printing never raises BrokenPipeError."""
    with contextlib.redirect_stdout(_Stream(sys.stdout)), contextlib.redirect_stderr(_Stream(sys.stderr)):
        yield


def unread() -> bool:
    """Return whether the reader of standard output has closed the pipe. A command that only prints can then stop."""
    return isinstance(sys.stdout, _Stream) and sys.stdout.unread


def drop(stream: TextIO) -> None:
    """Redirect a stream to /dev/null, so that Python reports no error when it flushes the stream at exit."""
    try:
        number = stream.fileno()
    except (OSError, ValueError):
        return  # the stream has no descriptor, for example because a test captures it
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, number)
    os.close(null)
