"""Standard output and error of a command, whose reader may leave at any time, as `head` does.

Invariant: a reader that leaves changes neither the work nor the exit code. `launch` passes its workers' bytes on
beside this, and ends its job. Must not import anything heavy.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from typing import Any, TextIO


class _Stream:
    """A text stream that drops what is written once its reader is gone."""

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
    """Inside it no text that is printed raises BrokenPipeError."""
    with contextlib.redirect_stdout(_Stream(sys.stdout)), contextlib.redirect_stderr(_Stream(sys.stderr)):
        yield


def unread() -> bool:
    """Whether the reader of standard output is gone. A command that does nothing but print may end then."""
    return isinstance(sys.stdout, _Stream) and sys.stdout.unread


def drop(stream: TextIO) -> None:
    """Send the rest of a stream to the null device, or Python would complain at exit."""
    try:
        number = stream.fileno()
    except (OSError, ValueError):
        return  # not a file: a test's
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, number)
    os.close(null)
