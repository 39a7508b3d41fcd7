"""A group's leader ends a push stream with a clear error when it receives an invalid frame, and training continues."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.runtime.interface import ReadIndex, Refused
from paramserver.model.spec import NonFinite
from paramserver.numerics.codecs import Codec, encode
from paramserver.wire.frames import PushKind
from tests.push_frames import PushFrame
from tests.unit.server.shard.kit import PLACEMENT, Node, Rank, expected_weights, hello, same_bits, started


def assert_training_continues(node: Node, spec: Any) -> None:
    """Check that the same leader can still complete step 0 with the correct weights."""
    for rank in range(spec.ranks):
        Rank(node, spec, rank).push(0, 0, 1, 2)
    node.settle()
    for block in range(3):
        assert same_bits(node.weights(block), expected_weights(spec, block, 1))
    assert node.alarms == []


def rejected_push(node: Node, spec: Any, **frame: Any) -> Refusal:
    """Push an invalid frame, check that training continues, and return the rejection."""
    rank = Rank(node, spec)
    rank.send(rank.frame(frame.pop("step", 0), frame.pop("block", 0), **frame))
    assert rank.replies.refusal is not None
    assert not rank.held
    assert_training_continues(node, spec)
    return rank.replies.refusal


@pytest.mark.parametrize("codec", [Codec.BF16, Codec.FP16])
@pytest.mark.parametrize("size", [0, 1, 2047, 2049, 4096])
def test_encoded_payload_of_wrong_size_is_rejected(codec: Codec, size: int) -> None:
    """The error states the codec and both sizes. A payload of 4096 bytes is rejected too, although it fits fp32."""
    rejection = rejected_push(*started(), codec=codec, payload=bytes(size))
    assert (rejection.code, rejection.field) == ("INVALID_ARGUMENT", "payload")
    for part in ("2048 bytes", f"{size} bytes", codec.name):
        assert part in rejection.message


@pytest.mark.parametrize("codec", [Codec.BF16, Codec.FP16])
@pytest.mark.parametrize("log_codec", tuple(Codec))
@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_non_finite_gradient_is_rejected_in_16_bit_codecs(codec: Codec, log_codec: Codec, bad: float) -> None:
    """A bf16 or fp16 gradient contains NaN or infinity. The error names the element, and a valid retry is applied."""
    node, spec = started(log_codec=log_codec)
    values = np.zeros(1024, np.float32)
    values[7] = bad
    payload = bytes(encode(codec, values))
    ranks = [Rank(node, spec, rank) for rank in range(2)]
    ranks[0].send(ranks[0].frame(0, 0, codec=codec, payload=payload, crc=crc32c(payload)))
    rejection = ranks[0].replies.refusal
    assert rejection is not None
    assert (rejection.reason, rejection.field, rejection.rank) == (Reason.NON_FINITE, "weights", 0)
    for part in (str(bad), "rank 0", "'weights' element 7", "step 0"):
        assert part in rejection.message
    assert node.leader.counters["rejected_model_7_rank_0"] == 1
    again = Rank(node, spec)
    for rank in (again, ranks[1]):
        rank.push(0, 0)
    node.settle()
    assert node.versions() == [1, 0, 0]


def test_encoded_payload_with_bad_checksum_gets_retryable_error() -> None:
    rejection = rejected_push(*started(), codec=Codec.BF16, payload=bytes(2048), crc=123)
    assert (rejection.reason, rejection.retryable) == (Reason.CHECKSUM, True)


@pytest.mark.parametrize("size", [0, 1, 4095, 4097, 8192])
def test_wrong_payload_size_error_states_both_sizes(size: int) -> None:
    rejection = rejected_push(*started(), payload=bytes(size))
    assert (rejection.code, rejection.field) == ("INVALID_ARGUMENT", "payload")
    assert "4096 bytes" in rejection.message
    assert f"{size} bytes" in rejection.message


def test_shorter_last_block_rejects_full_size_payload() -> None:
    rejection = rejected_push(*started(), block=2, payload=bytes(4096))
    assert "3696 bytes" in rejection.message


def test_payload_with_bad_checksum_gets_retryable_error() -> None:
    rejection = rejected_push(*started(), crc=123)
    assert (rejection.reason, rejection.retryable) == (Reason.CHECKSUM, True)


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("policy", [NonFinite.REJECT, NonFinite.SKIP])
def test_non_finite_gradient_error_names_rank_tensor_and_step(bad: float, policy: NonFinite) -> None:
    node, spec = started(non_finite=policy)
    rejection = rejected_push(node, spec, block=0, values=np.where(np.arange(1024) == 7, bad, 0).astype(np.float32))
    assert (rejection.reason, rejection.field, rejection.rank) == (Reason.NON_FINITE, "weights", 0)
    for part in ("rank 0", "'weights' element 7", "step 0"):
        assert part in rejection.message
    assert node.leader.counters["rejected_model_7_rank_0"] == 1


def test_overflowing_sum_is_rejected_for_all_ranks() -> None:
    """Two finite gradients overflow float32 when summed. Both ranks get NON_FINITE, and the step can be repeated."""
    node, spec = started()
    ranks = [Rank(node, spec, rank) for rank in (0, 1)]
    for rank in ranks:
        rank.push(0, 0, values=np.full(1024, 3e38, np.float32))
    for rank in ranks:
        assert rank.replies.refusal is not None
        assert rank.replies.refusal.reason is Reason.NON_FINITE
        assert "the sum" in rank.replies.refusal.message
    assert_training_continues(node, spec)


def test_non_finite_gradient_is_applied_when_allowed() -> None:
    node, spec = started(ranks=1, non_finite=NonFinite.ALLOW)
    rank = Rank(node, spec)
    rank.push(0, 0, values=np.full(1024, np.nan, np.float32))
    node.settle()
    assert np.isnan(node.weights(0)).all()


@pytest.mark.parametrize("block", [3, 99, 2**32 - 1])
def test_push_to_unknown_block_is_not_found(block: int) -> None:
    node, spec = started()
    rank = Rank(node, spec)
    rank.send(PushFrame(block=block, step=0, payload=bytes(4096)))
    assert rank.replies.refusal is not None
    assert (rank.replies.refusal.code, rank.replies.refusal.expected) == ("NOT_FOUND", "0 to 2 in this group")
    assert_training_continues(node, spec)


def test_old_step_gets_duplicate_with_current_version() -> None:
    """A rank pushes step 0 again after three steps. The response is DUPLICATE with version 3, and nothing changes."""
    node, spec = started(ranks=1)
    for step in range(3):
        Rank(node, spec).push(step, 0, 1, 2)
        node.settle()
    late = Rank(node, spec)
    late.push(0, 0)
    assert late.replies.refusal is None
    assert late.replies.seen == [(0, 3, "DUPLICATE")]
    assert node.versions() == [3, 3, 3]


@pytest.mark.parametrize("step", [2, 100, 2**62 - 1])
def test_step_far_ahead_is_rejected(step: int) -> None:
    """A rank pushes step 2 or later to a block at version 0. It gets FAR_AHEAD with the block's version."""
    node, spec = started()
    rank = Rank(node, spec)
    rank.push(step, 0, values=np.zeros(1024, np.float32))
    rejection = rank.replies.refusal
    assert rejection is not None
    assert (rejection.reason, rejection.code, rejection.version) == (Reason.FAR_AHEAD, "FAILED_PRECONDITION", 0)
    assert_training_continues(node, spec)


def test_push_stream_rejects_second_hello_and_initial_values() -> None:
    """An open push stream receives a second hello or an INITIAL frame. Each is rejected with INVALID_ARGUMENT, and
    training continues.
    """
    for frame in (PushFrame(hello=hello()), PushFrame(kind=PushKind.INITIAL, payload=bytes(4096))):
        node, spec = started()
        rank = Rank(node, spec)
        rank.send(frame)
        assert rank.replies.refusal is not None
        assert rank.replies.refusal.code == "INVALID_ARGUMENT"
        assert_training_continues(node, spec)


def test_skip_or_empty_frame_with_payload_is_rejected() -> None:
    for kind in (PushKind.SKIP, PushKind.EMPTY):
        rejection = rejected_push(*started(), kind=kind, payload=b"1234")
        assert rejection.field == "payload"


@pytest.mark.parametrize("proposed", [False, True])
def test_block_repeated_on_same_stream_is_rejected(proposed: bool) -> None:
    """A rank sends a pending block twice and gets an error. Otherwise it would wait forever for a second response."""
    node, spec = started()
    rank = Rank(node, spec)
    rank.push(0, 0)
    if proposed:
        Rank(node, spec, 1).push(0, 0)
    rank.push(0, 0)
    rejection = rank.replies.refusal
    assert rejection is not None
    assert (rejection.code, rejection.field) == ("INVALID_ARGUMENT", "block")
    assert "block 0 again" in rejection.message
    assert_training_continues(node, spec)


def test_out_of_order_block_is_rejected() -> None:
    node, spec = started()
    rank = Rank(node, spec)
    rank.push(0, 1)
    assert rank.replies.refusal is not None
    assert rank.replies.refusal.reason is Reason.OUT_OF_ORDER
    assert_training_continues(node, spec)


@pytest.mark.parametrize(
    ("fields", "reason", "code", "field"),
    [
        ({"model": 8}, Reason.NOT_FOUND, "NOT_FOUND", "hello.model"),
        ({"generation": 2}, Reason.NOT_FOUND, "NOT_FOUND", "hello.model"),
        ({"group": 2}, Reason.INVALID, "INVALID_ARGUMENT", "hello.group"),
        ({"rank": 2}, Reason.INVALID, "INVALID_ARGUMENT", "hello.rank"),
        ({"placement_epoch": PLACEMENT - 1}, Reason.STALE_EPOCH, "FAILED_PRECONDITION", "placement_epoch"),
        ({"placement_epoch": PLACEMENT + 1}, Reason.STALE_EPOCH, "FAILED_PRECONDITION", "placement_epoch"),
        ({"lease_epoch": 2}, Reason.STALE_LEASE, "FAILED_PRECONDITION", "hello.lease_epoch"),
        ({"lease_epoch": 0}, Reason.STALE_LEASE, "FAILED_PRECONDITION", "hello.lease_epoch"),
    ],
)
def test_mismatched_hello_is_rejected(fields: dict[str, Any], reason: Reason, code: str, field: str) -> None:
    """A hello has the wrong model, generation, group, rank or epoch. The error names the field."""
    node, spec = started()
    with pytest.raises(Refusal) as caught:
        Rank(node, spec, **fields)
    rejection = caught.value
    assert (rejection.reason, rejection.code, rejection.field) == (reason, code, field)
    if reason is Reason.STALE_EPOCH:
        assert rejection.epoch == PLACEMENT
    assert_training_continues(node, spec)


@pytest.mark.parametrize("confirmed", [True, False])
@pytest.mark.parametrize("bad", ["far ahead", "out of order"])
def test_leader_confirms_leadership_before_blaming_rank(bad: str, confirmed: bool) -> None:
    """A push looks invalid, so the leader first confirms its leadership. If that fails, it returns NOT_LEADER.

    A deposed leader has stale state, so a valid push can look invalid to it (seed 700323).
    """
    node, spec = started()
    node.asked = []
    rank = Rank(node, spec)
    if bad == "far ahead":
        rank.push(4, 0)
    else:
        rank.push(0, 2)
    assert len(node.asked) == 1
    node.leader._streams.offered(rank.stream)
    assert len(node.asked) == 1
    assert rank.replies.refusal is None
    node.asked.pop()(ReadIndex(0, 0) if confirmed else Refused(1, 1))
    rejection = rank.replies.refusal
    assert rejection is not None
    wrong = Reason.FAR_AHEAD if bad == "far ahead" else Reason.OUT_OF_ORDER
    assert rejection.reason is (wrong if confirmed else Reason.NOT_LEADER)
    assert rejection.leader_address == ""
    node.asked = None
    assert_training_continues(node, spec)
