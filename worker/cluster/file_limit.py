"""Checks that this process can open enough files and sockets for a client.

The check runs before gRPC starts, because gRPC aborts the process if it cannot open a file descriptor.
"""

from __future__ import annotations

import os

from paramserver.errors import ResourceExhausted

FREE_MIN = 9
"""The number of file descriptors that the first client in a process needs before it opens any connection."""
_begun = False


def check_descriptors() -> None:
    """Raise ResourceExhausted if too few file descriptors are free. After one success, later calls do nothing."""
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
            "close some files, or raise the limit (ulimit -n)",
        ) from None
    finally:
        for descriptor in held:
            os.close(descriptor)
