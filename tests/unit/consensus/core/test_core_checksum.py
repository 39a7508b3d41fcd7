"""What is looked at again of a payload that was checked when it came in."""

from __future__ import annotations

from paramserver.consensus.core.checksum import LOOKED_AT_AGAIN_BYTES, changed, crc32c


def test_a_short_payload_that_changed_in_memory_is_noticed() -> None:
    payload = bytes(LOOKED_AT_AGAIN_BYTES)
    assert not changed(payload, crc32c(payload))
    assert changed(payload[:-1] + b"\x01", crc32c(payload))


def test_a_long_one_is_not_read_again() -> None:
    payload = memoryview(bytes(4 * LOOKED_AT_AGAIN_BYTES)).cast("f")  # Its bytes count, not its elements.
    assert len(payload) == LOOKED_AT_AGAIN_BYTES
    assert not changed(payload, crc32c(payload) ^ 1)
