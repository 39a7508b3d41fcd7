"""The push and block decoders reject malformed and oversized frames without crashing or allocating much memory."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.common.errors import Reason, Refusal
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import PAYLOAD_BYTES_MAX, decode_block, decode_hello, join_frame
from paramserver.wire.runs import decode_reply
from tests.push_frames import PushFrame, decode_push, encode_push
from tests.unit.seeded import SEEDED

DECODERS = [decode_push, decode_block, decode_hello, decode_reply]


def rejection_of(decode: Callable[[bytes], Any], data: bytes) -> Refusal | None:
    """Return the rejection, or None if the data is a valid frame. Any other exception fails the test."""
    try:
        decode(data)
    except Refusal as rejection:
        return rejection
    return None


@pytest.mark.parametrize("decode", DECODERS)
@settings(SEEDED)
@given(data=st.binary(max_size=200))
def test_random_bytes_decode_or_are_rejected_cleanly(decode: Callable[[bytes], Any], data: bytes) -> None:
    rejection = rejection_of(decode, data)
    if rejection is not None:
        assert rejection.code == "INVALID_ARGUMENT"
        assert rejection.field


@pytest.mark.parametrize("decode", DECODERS)
@settings(SEEDED)
@given(header=st.binary(max_size=60), payload=st.binary(max_size=60))
def test_random_headers_decode_or_are_rejected_cleanly(
    decode: Callable[[bytes], Any], header: bytes, payload: bytes
) -> None:
    rejection = rejection_of(decode, join_frame(header, payload))
    assert rejection is None or rejection.code == "INVALID_ARGUMENT"


def test_truncated_frame_is_rejected() -> None:
    """A frame is truncated at every offset. Each prefix is invalid, except the one that ends after the header."""
    data = encode_push(PushFrame(step=5, payload=b"x" * 300))
    header_end = data.index(b"\x7a")
    for end in range(len(data)):
        if end == header_end:
            continue  # This is a valid frame without a payload. Its size is checked later.
        with pytest.raises(Refusal) as caught:
            decode_push(data[:end])
        assert caught.value.code == "INVALID_ARGUMENT"


def test_payload_length_beyond_end_of_frame_is_rejected() -> None:
    for length in (b"\xff\xff\xff\xff\x0f", b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"):
        with pytest.raises(Refusal):
            decode_push(b"\x0a\x02\x18\x05\x7a" + length + b"xx")


def test_payload_over_size_limit_is_rejected() -> None:
    with pytest.raises(Refusal) as caught:
        decode_push(encode_push(PushFrame(payload=bytes(PAYLOAD_BYTES_MAX + 1))))
    assert (caught.value.reason, caught.value.code) == (Reason.TOO_LARGE, "INVALID_ARGUMENT")
    assert str(PAYLOAD_BYTES_MAX) in caught.value.message


@pytest.mark.parametrize("codec", [pb.BF16, pb.FP16])
def test_payload_that_decodes_beyond_size_limit_is_rejected(codec: Any) -> None:
    """A 16-bit payload is within the limit but would exceed it as float32. It is rejected before it is expanded."""
    for decode, header in (
        (decode_push, pb.PushHeader(kind=pb.GRADIENT, codec=codec)),
        (decode_block, pb.BlockHeader(status=pb.APPLIED, codec=codec)),
    ):
        serialized = header.SerializeToString()  # type: ignore[attr-defined]
        decode(join_frame(serialized, bytes(PAYLOAD_BYTES_MAX // 2)))
        tracemalloc.start()
        try:
            data = join_frame(serialized, bytes(PAYLOAD_BYTES_MAX // 2 + 2))
            before = tracemalloc.get_traced_memory()[0]
            tracemalloc.reset_peak()
            with pytest.raises(Refusal) as caught:
                decode(data)
            assert tracemalloc.get_traced_memory()[1] - before < 64 << 10
        finally:
            tracemalloc.stop()
        assert (caught.value.reason, caught.value.code, caught.value.field) == (
            Reason.TOO_LARGE,
            "INVALID_ARGUMENT",
            "payload",
        )
        assert str(PAYLOAD_BYTES_MAX // 2) in caught.value.message


@pytest.mark.parametrize(
    ("header", "field"),
    [
        (pb.PushHeader(), "kind"),
        (pb.PushHeader(kind=9), "kind"),  # type: ignore[arg-type]
        (pb.PushHeader(kind=1, codec=77), "codec"),  # type: ignore[arg-type]
        (pb.PushHeader(kind=1, step=2**63), "step"),
        (pb.PushHeader(hello=pb.PushHello()), "hello.protocol"),
        (pb.PushHeader(hello=pb.PushHello(protocol=1, cluster=bytes(16), weights_codec=77)), "hello.weights_codec"),  # type: ignore[arg-type]
        (pb.PushHeader(hello=pb.PushHello(protocol=2, cluster=bytes(16))), "hello.protocol"),
        (pb.PushHeader(hello=pb.PushHello(protocol=1, cluster=b"short")), "hello.cluster"),
        (pb.PushHeader(hello=pb.PushHello(protocol=1, cluster=bytes(16), view=2**64 - 1)), "hello.view"),
        (pb.PushHeader(hello=pb.PushHello(protocol=1, cluster=bytes(16), lease_epoch=2**63)), "hello.lease_epoch"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_out_of_range_header_field_is_rejected_by_name(header: Any, field: str) -> None:
    with pytest.raises(Refusal) as caught:
        (decode_hello if header.HasField("hello") else decode_push)(join_frame(header.SerializeToString(), b""))
    assert (caught.value.field, caught.value.code) == (field, "INVALID_ARGUMENT")
    assert caught.value.expected


def test_hello_frame_with_payload_is_rejected() -> None:
    header = pb.PushHeader(hello=pb.PushHello(protocol=1, cluster=bytes(16)))
    with pytest.raises(Refusal) as caught:
        decode_hello(join_frame(header.SerializeToString(), b"x"))
    assert caught.value.field == "payload"
