"""Sets the exit code of the process from an `atexit` handler."""

from __future__ import annotations

import ctypes


def set_exit_code(code: int) -> None:
    """Make the C library call `_exit(code)` after Python has shut down.

    Python ignores exceptions in `atexit` handlers. Calling `os._exit` in one would skip the remaining handlers, and
    lose the buffers of open files.
    """
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(code), None)
