"""The size of an append request, between what large models need and what released servers accept."""

from paramserver.consensus.core.interface import AppendRequest, Entry, EntryKind
from paramserver.consensus.core.replica.log import ENTRIES_MAX
from paramserver.consensus.transport.codec import encode
from paramserver.consensus.transport.interface import Envelope
from paramserver.numerics.types import BLOCK_BYTES_MAX
from paramserver.server.config import NodeConfig
from paramserver.server.process import MESSAGE_BYTES_MAX
from paramserver.server.shard.machine.commands import HEADER_BYTES

LIMIT = NodeConfig(node=1).runtime_options().raft.append_bytes_max


def test_a_request_holds_two_of_the_largest_blocks():
    assert LIMIT >= 2 * (BLOCK_BYTES_MAX + HEADER_BYTES)


def test_a_request_with_the_most_entries_fits_into_a_frame():
    large, payload = 1 << 40, bytes(LIMIT // ENTRIES_MAX)
    entries = tuple(Entry(large, large + at, EntryKind.NORMAL, payload, 0xFFFFFFFF) for at in range(1, ENTRIES_MAX + 1))
    request = AppendRequest(
        sender=1,
        to=2,
        term=large,
        incarnation=1,
        previous_index=large,
        previous_term=large,
        commit=large,
        entries=entries,
    )
    header, _ = encode([Envelope(1, request)])
    assert len(header) + LIMIT <= MESSAGE_BYTES_MAX
