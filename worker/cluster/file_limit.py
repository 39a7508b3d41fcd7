"""Checks that this process may open enough files and sockets for a client.

gRPC aborts the whole process if it can open none, so this is checked before gRPC starts. Must not know: clients.
"""

from __future__ import annotations

import os

from paramserver.worker.errors import ResourceExhausted

FREE_MIN = 9
"""What the first client of a process needs before it connects to anything."""
_begun = False


def check_descriptors() -> None:
    """Call it before each client is made; it checks before the first one. Raises ResourceExhausted."""
    global _begun
    held: list[int] = []
    try:
        while not _begun and len(held) < FREE_MIN:
            held.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))
        _begun = True
    except OSError as error:
        raise ResourceExhausted(
            f"this process can open {len(held)} more files and sockets, and a client needs {FREE_MIN}: "
            f"{error.strerror or error}",
            "close some, or raise its limit (ulimit -n)",
        ) from None
    finally:
        for descriptor in held:
            os.close(descriptor)
