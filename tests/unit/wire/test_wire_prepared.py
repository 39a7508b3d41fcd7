"""The messages of prepared connections survive a round trip, and malformed requests raise only ValueError."""

import contextlib
import random
import struct

import numpy as np
import pytest

from paramserver.wire import prepared
from paramserver.wire.quorum_read import ReplicaReport


def drawn_request(source):
    wanted = [(part, source.getrandbits(60), source.randrange(9)) for part in range(source.randrange(4))]
    keys = [(table, np.arange(source.randrange(20), dtype="<u8")) for table in range(source.randrange(4))]
    return prepared.Request(
        source.randrange(16), source.randrange(999), wanted, tuple(range(source.randrange(5))), keys
    )


def test_a_request_survives_a_round_trip():
    source = random.Random(0)
    for _ in range(200):
        request = drawn_request(source)
        decoded = prepared.decode_request(prepared.encode_request(*request))
        assert decoded[:4] == request[:4]
        assert [(at, own.tolist()) for at, own in decoded.keys] == [(at, own.tolist()) for at, own in request.keys]


def test_a_truncated_or_altered_request_raises_only_value_error():
    source = random.Random(1)
    for _ in range(2000):
        data = bytearray(prepared.encode_request(*drawn_request(source)))
        with pytest.raises(ValueError, match="request"):
            prepared.decode_request(data[: source.randrange(len(data))])
        word = source.choice([0, 1, 7, 5000, 2**61, 2**64 - 1])
        struct.pack_into("<Q", data, 8 * source.randrange(len(data) // 8), word)
        with contextlib.suppress(ValueError):
            assert len(prepared.encode_request(*prepared.decode_request(data))) == len(data)


def test_a_response_has_the_size_that_the_client_expects():
    parts = [prepared.PartRead(1, 2, 3, 4), prepared.PartRead(5, 6, 7, 8)]
    reports = [ReplicaReport(*range(7)), ReplicaReport(*range(7, 14))]
    data = memoryview(b"".join(prepared.encode_response(9, 10, [*parts, *reports], memoryview(b"rows"))))
    head = prepared.response_bytes(2, quorum=True)
    assert prepared.RESPONSE_HEAD.unpack_from(data) == (head + 4, 9, 10)
    assert (prepared.decode_parts(data, 2), prepared.decode_reports(data, 2, end=head)) == (parts, reports)
    assert data[head:] == b"rows"
