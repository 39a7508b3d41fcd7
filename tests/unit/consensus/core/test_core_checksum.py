"""Rechecking the checksum of a payload that was already verified on arrival."""

from __future__ import annotations

from paramserver.consensus.core.checksum import LOOKED_AT_AGAIN_BYTES, changed, crc32c


def test_recheck_detects_change_in_short_payload() -> None:
    payload = bytes(LOOKED_AT_AGAIN_BYTES)
    assert not changed(payload, crc32c(payload))
    assert changed(payload[:-1] + b"\x01", crc32c(payload))


def test_recheck_skips_long_payload() -> None:
    """A payload above the size limit is reported as unchanged, even if the checksum is wrong."""
    payload = memoryview(bytes(4 * LOOKED_AT_AGAIN_BYTES)).cast("f")  # The limit is in bytes, not elements.
    assert len(payload) == LOOKED_AT_AGAIN_BYTES
    assert not changed(payload, crc32c(payload) ^ 1)
