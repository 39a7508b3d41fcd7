"""Decides which versions of a block get a digest of their whole state (D1 compared-digests).

A digest reads the weights and the optimizer state again, whereas the update yields the CRC of the new weights almost
for free. Replicas therefore compare the CRC of most versions. A wrong optimizer state shows in the next weights that it
changes, or else in the next digest.

Digests are derived from the state and are not part of it, so a replica may compute more of them than its peers.
"""

from __future__ import annotations

import struct
from enum import IntEnum

from paramserver.common.checksum import DIGEST_BYTES

HASHED_EVERY = 16
"""One in this many versions of a block is hashed."""
_PADDED_CRC = struct.Struct(f"<I{DIGEST_BYTES - 4}x")


class Coverage(IntEnum):
    """What a compared value covers. The numbers are sent to peers."""

    STATE = 0
    WEIGHTS = 1


def scheduled_coverage(block: int, version: int, updates: int = 1) -> Coverage:
    """Return what replicas compare at this version. The blocks take turns, so that all steps cost the same.

    `updates` is the number of pushes in the batch that produced the version. It is hashed if any of them was due.
    """
    return Coverage.WEIGHTS if (block + version) % HASHED_EVERY >= updates else Coverage.STATE


def crc_as_digest(crc: int) -> bytes:
    return _PADDED_CRC.pack(crc)
