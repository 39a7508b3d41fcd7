"""Says why gRPC ended a handshake: a line of ours for each reason, not one of gRPC's for each attempt.

gRPC tells it nobody but its log, at the level INFO, which it writes to C's `stderr`. So that stream leads through a
pipe here; warnings and errors, or whatever GRPC_VERBOSITY asked for, go on to standard error as they are. Standard
error itself, which Python uses, stays what it was.
Invariant: gRPC never waits for a reader. Must not know: who may call what.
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
"""C's _IONBF."""


def follow(tell: Callable[[str], object]) -> None:
    """From now on; call it before anything of gRPC is made. `tell` is called on a thread of its own. Without glibc
    gRPC's lines stay what they are."""
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "gnu_get_libc_version"):
        return
    wanted = os.environ.get(VERBOSITY, "")
    if wanted not in CHATTY:
        os.environ.pop(VERBOSITY, None)  # INFO by its name would be warned of
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    libc.fdopen.restype = ctypes.c_void_p
    stream = ctypes.c_void_p(libc.fdopen(writing, b"w"))
    libc.setvbuf(stream, None, UNBUFFERED, 0)
    faulthandler.enable()  # what the interpreter says when it dies would not get through the pipe any more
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
    """Empty: it is about something else."""
    found = FAILED.search(line)
    if found is None:
        return ""
    return f"a gRPC client {tls_problems.why_named(found[1], found[2] or '')}; {tls_problems.HOW}"
