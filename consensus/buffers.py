"""Allocate memory for the payload of a log entry, at an address that suits both arithmetic and the log.

Direct I/O writes complete pages of memory to complete sectors of a file. The log can therefore write a large payload
without copying it only if the payload has the same offset within a page in memory as in the file. In the file, that
offset is fixed, because every large payload starts a batch (docs/adr/0027). A payload at any other address is copied.
"""

from __future__ import annotations

import numpy as np

from paramserver.consensus.core.interface import Payload

ALIGNMENT = 16
"""Every payload is aligned to this many bytes. Sums and updates take 50% longer on unaligned data."""
PAGE_BYTES = 4096
LARGE_BYTES = 1 << 20
"""From this size, copying a payload costs much more than starting a new batch for it."""
LARGE_OFFSET = 160
"""The offset of the first payload in a batch of the log."""


def payload_buffer(size: int, header_bytes: int = 0) -> memoryview:
    """Return writable, uninitialized memory for `header_bytes` of other data, followed by a payload of `size` bytes."""
    if size < LARGE_BYTES:
        memory, skipped = np.empty(ALIGNMENT + header_bytes + size, np.uint8).data, -header_bytes % ALIGNMENT
    else:
        memory = np.empty(PAGE_BYTES + header_bytes + size, np.uint8).data
        skipped = (LARGE_OFFSET - header_bytes - address_of(memory)) % PAGE_BYTES
    return memory[skipped : skipped + header_bytes + size]


def address_of(buffer: Payload) -> int:
    address: int = np.frombuffer(buffer, np.uint8).__array_interface__["data"][0]
    return address
