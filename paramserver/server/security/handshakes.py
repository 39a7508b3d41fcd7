"""Explains failed gRPC TLS handshakes in the server's log, once per cause instead of once per attempt.

gRPC reports the cause only in its own log at level INFO, which it writes to the C library's `stderr` stream. This
module redirects that stream into a pipe and scans the lines. It forwards gRPC's warnings and errors unchanged to
standard error, and also the other lines if GRPC_VERBOSITY requests them. File descriptor 2, which Python uses, is not
affected.

Writes to the pipe do not block, so gRPC never waits for the reader.
"""

from __future__ import annotations

import ctypes
import faulthandler
import os
import re
import threading
from collections.abc import Callable

from paramserver.net import tls_problems

FAILED = re.compile(r"Handshake failed with error \w+: error:\w+:[^:]*:[^:]*:(\w+)(?:: (.*))?")
VERBOSITY = "GRPC_VERBOSITY"
CHATTY = ("DEBUG", "INFO")
UNBUFFERED = 2
"""The value of `_IONBF` in C."""


def follow(tell: Callable[[str], object]) -> None:
    """Start passing explanations of failed handshakes to `tell`, which is called on a background thread.

    Call this before creating any gRPC object. It does nothing on systems without glibc.
    """
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "gnu_get_libc_version"):
        return
    wanted = os.environ.get(VERBOSITY, "")
    if wanted not in CHATTY:
        os.environ.pop(VERBOSITY, None)  # INFO is the default level, and gRPC prints a warning if it is set explicitly.
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    libc.fdopen.restype = ctypes.c_void_p
    stream = ctypes.c_void_p(libc.fdopen(writing, b"w"))
    libc.setvbuf(stream, None, UNBUFFERED, 0)
    # If the interpreter crashes, it writes its message to the C stream that is redirected below. That message would be
    # lost, because the thread that reads the pipe dies with the process. `faulthandler` reports the crash on file
    # descriptor 2 instead.
    faulthandler.enable()
    ctypes.c_void_p.in_dll(libc, "stderr").value = stream.value
    threading.Thread(target=_read, args=(reading, tell, wanted in CHATTY), name="lines of gRPC", daemon=True).start()


def _read(reading: int, tell: Callable[[str], object], all_lines: bool) -> None:
    with open(reading, "rb") as lines:
        for line in lines:
            problem = explained(line.decode(errors="replace"))
            if problem:
                tell(problem)
            elif all_lines or not line.startswith(b"I"):
                os.write(2, line)


def explained(line: str) -> str:
    """Return an explanation if this line of gRPC's log reports a failed handshake, and otherwise an empty string."""
    found = FAILED.search(line)
    if found is None:
        return ""
    return f"a gRPC client {tls_problems.why_named(found[1], found[2] or '')}; {tls_problems.HOW}"
