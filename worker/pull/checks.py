"""The checks that the client applies to every response with weights or rows, whichever connection carried it."""

from __future__ import annotations

from typing import Protocol

from paramserver.common.checksum import crc32c
from paramserver.errors import ProtocolError
from paramserver.worker.pull.blocks import ChecksumMismatch
from paramserver.worker.types.consistency import Consistency


class Wanted(Protocol):
    @property
    def consistency(self) -> Consistency: ...

    def fits(self, version: int) -> bool: ...


def check_state(what: str, version: int, age_ms: int, want: Wanted) -> None:
    """Raise ProtocolError unless the version and the age are what the request asked for."""
    if not want.fits(version):
        raise ProtocolError(f"a server sent {what} at version {version}", f"expected {want}")
    limit_ms = want.consistency.bounded_ms
    if limit_ms and age_ms > limit_ms:
        raise ProtocolError(f"a server sent {what} {age_ms} ms old", f"the bound is {limit_ms}")


def check_crc(rows: bytes | memoryview, crc: int) -> None:
    if crc32c(rows) != crc:
        raise ChecksumMismatch("rows arrived corrupt", "they are requested again")
