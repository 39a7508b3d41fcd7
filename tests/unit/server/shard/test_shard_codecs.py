"""Codecs for gradients, logged sums and weights. Each value is rounded once, identically on every replica.

(S12 encode-once)
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.model.spec import ModelSpec, NonFinite, Reduction
from paramserver.numerics import codecs
from paramserver.numerics.codecs import Codec, Encoded
from paramserver.numerics.optimizers import adam
from paramserver.numerics.types import Flat
from paramserver.server.shard.machine import encodings
from paramserver.server.shard.machine.commands import HEADER_BYTES, InitialBlock, UpdateBlock, decode, encode
from paramserver.server.shard.machine.encodings import EncodedBlock, Encodings
from paramserver.server.shard.machine.errors import MalformedCommand
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import Rejected, RejectReason, Updated
from paramserver.server.shard.reads.blocks import BlockRead, Value
from paramserver.wire.frames import PushKind
from tests.push_frames import PushFrame
from tests.unit.server.shard.kit import (
    ELEMENTS,
    MODEL,
    PLACEMENT,
    Log,
    Node,
    Rank,
    as_entry,
    gradient,
    initial_values,
    machine_with,
    model_spec,
    opening_commands,
    same_bits,
    started,
    update_command,
)

LOSSY = (Codec.BF16, Codec.FP16)


def rounded(codec: Codec, values: Flat) -> Flat:
    """Return the values after encoding and decoding them."""
    return codecs.decode(codec, bytes(codecs.encode(codec, values)), values.size).copy()


def encoded_frame(rank: Rank, codec: Codec, step: int, block: int, values: Flat | None = None) -> PushFrame:
    if values is None:
        values = gradient(rank.spec, step=step, rank=rank.rank, block=block)
    payload = memoryview(bytes(codecs.encode(codec, values)))
    return rank.frame(step, block, codec=codec, payload=payload, crc=crc32c(payload))


def expected_step(spec: ModelSpec, weights: Flat, step: int, block: int, pushed: tuple[Codec, ...]) -> Flat:
    """Compute one reference SGD step at rate 0.5: add the pushed values in fp32, then round the sum once."""
    parts = [rounded(codec, gradient(spec, step=step, rank=rank, block=block)) for rank, codec in enumerate(pushed)]
    total = parts[0]
    for part in parts[1:]:  # For up to three ranks, the sum tree adds sequentially.
        total = total + part
    mean = rounded(spec.log_codec, total) / np.float32(spec.ranks)
    return weights - np.float32(0.5) * mean


@pytest.mark.parametrize("log_codec", tuple(Codec))
@pytest.mark.parametrize("pushed", [(Codec.BF16, Codec.BF16), (Codec.FP16, Codec.FP32), (Codec.FP32, Codec.BF16)])
def test_mixed_codec_pushes_are_summed_in_fp32_and_rounded_once(log_codec: Codec, pushed: tuple[Codec, ...]) -> None:
    """Two ranks push in their own codecs, and the sum is rounded to the model's log codec. Leader and follower are
    bit-identical to the reference.
    """
    node, spec = started(log_codec=log_codec)
    follower = Node(node.log, 2)
    ranks = [Rank(node, spec, number) for number in range(2)]
    for step in range(2):
        for number in (1, 0):
            for block in range(3):
                ranks[number].send(encoded_frame(ranks[number], pushed[number], step, block))
        node.settle()
    follower.apply()
    for block in range(3):
        weights = initial_values(spec, block)
        for step in range(2):
            weights = expected_step(spec, weights, step, block, pushed)
        assert same_bits(node.weights(block), weights)
        assert same_bits(follower.weights(block), weights)


@pytest.mark.parametrize("codec", LOSSY)
def test_16_bit_log_codec_halves_the_logged_sum(codec: Codec) -> None:
    """The entry has two bytes per element and is decoded without a copy."""
    node, spec = started(ranks=1, log_codec=codec)
    Rank(node, spec).push(0, 0)
    node.settle()
    payload = node.log.committed[-1].payload
    assert len(payload) == HEADER_BYTES + 2 * ELEMENTS
    command = decode(payload)
    assert isinstance(command, UpdateBlock)
    assert command.codec is codec
    assert isinstance(command.values, Encoded)
    assert np.shares_memory(command.values.shorts, np.frombuffer(payload, np.uint8))


@pytest.mark.parametrize("codec", LOSSY)
def test_optimizer_applies_the_rounded_sum_from_the_log(codec: Codec) -> None:
    """Three Adam steps with a 16-bit log are bit-identical to fp32 steps on sums that were rounded beforehand."""
    spec = model_spec(optimizer=adam(0.01, weight_decay=0.1), log_codec=codec)
    plain = model_spec(optimizer=adam(0.01, weight_decay=0.1))
    lossy, reference = machine_with(opening_commands(spec)), machine_with(opening_commands(plain))
    for step in range(3):
        command = update_command(spec, 0, step, codec=codec)
        assert isinstance(command.values, np.ndarray)
        result = lossy.apply(as_entry(command))
        expected = reference.apply(as_entry(update_command(plain, 0, step, values=rounded(codec, command.values))))
        assert isinstance(result, Updated)
        assert isinstance(expected, Updated)
        assert same_bits(result.weights, expected.weights)
        assert result.digest == expected.digest


@pytest.mark.parametrize("log_codec", tuple(Codec))
def test_update_in_the_wrong_log_codec_is_rejected(log_codec: Codec) -> None:
    """Gradient and skip commands use a codec other than the model's. Each is rejected as MALFORMED, and the block
    stays at version 0.
    """
    machine = machine_with(opening_commands(model_spec(log_codec=log_codec)))
    for codec in set(Codec) - {log_codec}:
        for kind in (PushKind.GRADIENT, PushKind.SKIP):
            result = machine.apply(as_entry(update_command(model_spec(), 0, 0, codec=codec, kind=kind)))
            assert isinstance(result, Rejected)
            assert result.reason is RejectReason.MALFORMED
    assert machine.shards[MODEL].block_versions[0].version == 0


@pytest.mark.parametrize("codec", LOSSY)
def test_update_with_a_lossy_codec_round_trips(codec: Codec) -> None:
    """A decoded update keeps its codec and holds the rounded values. Encoding it again gives the same bytes."""
    spec = model_spec(log_codec=codec)
    command = update_command(spec, 2, 5, codec=codec)
    again = decode(encode(command))
    assert isinstance(again, UpdateBlock)
    assert isinstance(again.values, Encoded)
    assert again.codec is codec
    assert command.values is not None
    assert same_bits(codecs.floats(again.values), rounded(codec, codecs.floats(command.values)))
    assert encode(again) == encode(command)


def test_non_fp32_initial_values_and_wrong_lengths_are_rejected() -> None:
    """Decoding fails for initial values marked as bf16, and for an fp16 update that is too short or too long."""
    initial = bytearray(
        encode(InitialBlock(model=1, generation=1, epoch=1, block=0, elements=4, values=np.ones(4, np.float32)))
    )
    initial[3] = Codec.BF16
    with pytest.raises(MalformedCommand, match="16 bytes"):
        decode(bytes(initial))
    with pytest.raises(MalformedCommand, match="FP32 always"):
        decode(bytes(initial[: HEADER_BYTES + 8]))
    update = bytes(encode(update_command(model_spec(), 0, 0, codec=Codec.FP16)))
    for cut in (update[:-1], update + b"x", update[:HEADER_BYTES]):
        with pytest.raises(MalformedCommand, match="elements of codec 3"):
            decode(cut)


def test_a_snapshot_keeps_the_codec_of_the_log() -> None:
    """A model with a BF16 log is restored from a snapshot. The original and the copy apply a BF16 update and get the
    same digest.
    """
    spec = model_spec(log_codec=Codec.BF16)
    original, restored = machine_with(opening_commands(spec)), ShardMachine(1)
    restored.restore(iter([memoryview(bytes(chunk)) for chunk in original.snapshot()]))
    assert restored.shards[MODEL].info.create.spec.log_codec is Codec.BF16
    command = as_entry(update_command(spec, 0, 0, codec=Codec.BF16))
    first, second = original.apply(command), restored.apply(command)
    assert isinstance(first, Updated)
    assert isinstance(second, Updated)
    assert first.digest == second.digest


# --- sums that overflow the log codec -------------------------------------------------------------------------------


def push_and_get_error(node: Node, spec: ModelSpec, number: float) -> Refusal:
    """Push `number` from every rank, check that all are rejected, and return the error."""
    ranks = [Rank(node, spec, rank) for rank in range(spec.ranks)]
    values = np.zeros(ELEMENTS, np.float32)
    values[7] = number
    for rank in ranks:
        rank.push(0, 0, values=values)
    refusals = [rank.replies.refusal for rank in ranks]
    assert all(refusal is not None for refusal in refusals)
    assert node.versions() == [0, 0, 0]
    assert refusals[0] is not None
    return refusals[0]


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("policy", [NonFinite.REJECT, NonFinite.SKIP])
def test_sum_that_overflows_fp16_is_rejected_with_a_hint(ranks: int, policy: NonFinite) -> None:
    """Finite pushes, even from a single rank, exceed the fp16 log's range. Every rank gets an error that names the
    element and suggests bf16.
    """
    node, spec = started(ranks=ranks, log_codec=Codec.FP16, non_finite=policy)
    refusal = push_and_get_error(node, spec, 70_000.0)
    assert (refusal.reason, refusal.code) == (Reason.NON_FINITE, "INVALID_ARGUMENT")
    for part in (
        "up to 65504 (fp16)",
        f"{ranks * 70_000.0}",
        "the sum over all ranks",
        "'weights' element 7",
        "step 0",
    ):
        assert part in refusal.message
    assert "log_codec" in refusal.hint
    assert "bf16" in refusal.hint


def test_a_sum_beyond_fp32_is_not_blamed_on_the_codec() -> None:
    node, spec = started(log_codec=Codec.BF16)
    refusal = push_and_get_error(node, spec, 3e38)
    assert "finite numbers, received inf" in refusal.message


def test_overflow_gives_infinity_on_all_replicas_when_allowed() -> None:
    """A gradient of -70,000 overflows the FP16 log codec under `NonFinite.ALLOW`. The leader and a follower both
    store infinite weights.
    """
    node, spec = started(ranks=1, log_codec=Codec.FP16, non_finite=NonFinite.ALLOW)
    Rank(node, spec).push(0, 0, values=np.full(ELEMENTS, -70_000.0, np.float32))
    node.settle()
    follower = Node(node.log, 2)
    follower.apply()
    assert np.isposinf(node.weights(0)).all()
    assert same_bits(node.weights(0), follower.weights(0))


def test_overflow_check_uses_the_sum_not_the_mean() -> None:
    """Two pushes of 40,000 are rejected although their mean fits in fp16, because the log stores the sum."""
    node, spec = started(log_codec=Codec.FP16, reduction=Reduction.MEAN)
    assert push_and_get_error(node, spec, 40_000.0).reason is Reason.NON_FINITE


# --- weights on their way back --------------------------------------------------------------------------------------


class Encoder:
    """Counts what is encoded."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.codecs_used: list[Codec] = []
        monkeypatch.setattr(encodings, "encode", self)

    def __call__(self, codec: Codec, values: Flat) -> memoryview:
        self.codecs_used.append(codec)
        return codecs.encode(codec, values)


@pytest.mark.parametrize("codec", LOSSY)
def test_reply_weights_are_encoded_once_per_version_and_codec(codec: Codec, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two ranks request a 16-bit codec and share one encoded frame. A third rank gets fp32."""
    encoder = Encoder(monkeypatch)
    node, spec = started(ranks=3)
    ranks = [Rank(node, spec, 0, weights_codec=codec), Rank(node, spec, 1, weights_codec=codec), Rank(node, spec, 2)]
    node.thread.at_once = False
    for rank in ranks:
        rank.push(0, 0)
    node.thread.run_all()
    node.log.commit()
    node.apply()
    assert not node.thread.waiting, "apply has already encoded the weights"
    assert encoder.codecs_used == [codec]
    frames = [rank.replies.frames[0] for rank in ranks]
    assert ranks[0].replies.replies[0] is ranks[1].replies.replies[0], "a shared reply is serialized only once"
    assert [frame.codec for frame in frames] == [codec, codec, Codec.FP32]
    for frame in frames:
        assert bytes(frame.payload) == bytes(codecs.encode(frame.codec, node.weights(0)))
        assert frame.crc == crc32c(frame.payload)


def test_reply_codec_does_not_affect_stored_weights() -> None:
    """One rank requests BF16 replies, and a rank on a separate server uses the default. After two steps, the stored
    weights are bit-identical.
    """
    node, spec = started(ranks=1)
    plain, reference = started(ranks=1)
    rank, other = Rank(node, spec, weights_codec=Codec.BF16), Rank(plain, reference)
    for step in range(2):
        rank.push(step, 0, 1, 2)
        other.push(step, 0, 1, 2)
        node.settle()
        plain.settle()
    assert same_bits(node.weights(1), plain.weights(1))


def test_apply_encodes_only_for_open_streams_that_want_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    """Apply stops encoding fp16 when that stream closes, and encodes nothing for a stream with `want_weights=False`."""
    encoder = Encoder(monkeypatch)
    node, spec = started(ranks=1)
    rank = Rank(node, spec, weights_codec=Codec.FP16)
    rank.push(0, 0)
    node.settle()
    assert encoder.codecs_used == [Codec.FP16]
    rank.stream.close()
    again = Rank(node, spec)
    again.push(0, 1)
    node.settle()
    silent = Rank(node, spec, weights_codec=Codec.BF16, want_weights=False)
    silent.push(0, 2)
    node.settle()
    assert encoder.codecs_used == [Codec.FP16]
    assert silent.replies.frames[0].payload == b""
    assert silent.replies.frames[0].codec is Codec.FP32


@pytest.mark.parametrize("ended", [False, True])
def test_reply_to_a_duplicate_push_is_encoded_on_a_worker_thread(ended: bool) -> None:
    """The reply is sent once the thread has run, unless the stream has closed. Another duplicate reuses the
    encoding.
    """
    node, spec = started(ranks=1)
    Rank(node, spec).push(0, 0)
    node.settle()
    late = Rank(node, spec, weights_codec=Codec.BF16)
    node.thread.at_once = False
    late.push(0, 0)
    assert late.replies.frames == []
    if ended:
        late.stream.close()
    node.thread.run_all()
    if ended:
        assert late.replies.frames == []
        return
    assert late.replies.seen == [(0, 1, "DUPLICATE")]
    assert bytes(late.replies.frames[0].payload) == bytes(codecs.encode(Codec.BF16, node.weights(0)))
    late.push(0, 0)
    assert not node.thread.waiting, "the encoding is cached"
    assert len(late.replies.frames) == 2


def test_skipped_step_reuses_the_encoded_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    """A skip advances a block's version. Its reply has the same bf16 bytes, and nothing is encoded again."""
    encoder = Encoder(monkeypatch)
    node, spec = started(ranks=1)
    rank = Rank(node, spec, weights_codec=Codec.BF16)
    rank.push(0, 0)
    node.settle()
    rank.push(0, 1, 2)
    node.settle()
    rank.push(1, 0, kind=PushKind.SKIP)
    node.settle()
    assert len(encoder.codecs_used) == 3
    frames = [frame for frame in rank.replies.frames if frame.block == 0]
    assert [frame.version for frame in frames] == [1, 2]
    assert bytes(frames[0].payload) == bytes(frames[1].payload)


def read(node: Node, version: int, **more: Any) -> Value:
    want = BlockRead(model=MODEL, generation=1, placement_epoch=PLACEMENT, block=0, version=version)
    result = node.leader.read(want, lambda: None)
    assert isinstance(result, Value)
    return result


def test_replicas_encode_identically_and_cache_only_the_newest_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Leader and follower return the same bf16 bytes. Each encodes the newest version once, and the previous version
    on every read.
    """
    node, spec = started(ranks=1)
    for step in range(2):
        Rank(node, spec).push(step, 0, 1, 2)
        node.settle()
    follower = Node(node.log, 2)
    follower.apply()
    encoder = Encoder(monkeypatch)
    for version, encode_count in ((2, 2), (1, 6)):
        got: list[EncodedBlock] = []
        for replica in (node, follower, node, follower):
            replica.leader.encoded(read(replica, version), Codec.BF16, got.append)
        assert len({bytes(encoded.payload) for encoded in got}) == 1
        assert len(got) == 4
        assert len(encoder.codecs_used) == encode_count, "only the newest version is cached"
        weights = np.frombuffer(read(node, version).payload, np.float32)
        assert bytes(got[0].payload) == bytes(codecs.encode(Codec.BF16, weights))


def test_cached_encoding_is_dropped_when_its_version_is_superseded() -> None:
    """After the next step, the previous version is available only in fp32, and older versions are gone."""
    node, spec = started(ranks=1)
    rank = Rank(node, spec, weights_codec=Codec.BF16)
    rank.push(0, 0, 1, 2)
    node.settle()
    shard = node.machine.shards[MODEL]
    assert shard.block_versions[0].encodings is not None
    assert shard.block_versions[0].encodings.ready(Codec.BF16) is not None
    rank.push(1, 0, 1, 2)
    node.settle()
    before = shard.block_versions[0].encodings_at(1)
    assert before is not None
    assert before.ready(Codec.BF16) is None
    assert before.ready(Codec.FP32) is not None
    assert shard.block_versions[0].encodings_at(0) is None


def test_encodings_are_cached_and_fp32_is_not_copied() -> None:
    weights = np.arange(5, dtype=np.float32)
    cache = Encodings(weights, crc32c(weights.data.cast("B")))
    assert cache.ready(Codec.BF16) is None
    encoded_result = cache.make(Codec.BF16)
    assert cache.make(Codec.BF16) is cache.ready(Codec.BF16) is encoded_result
    assert np.shares_memory(np.frombuffer(cache.make(Codec.FP32).payload, np.uint8), weights)


def test_new_leader_replies_to_a_retry_in_the_requested_codec() -> None:
    """A rank resends an applied push after a failover. It gets DUPLICATE with the weights in bf16."""
    log = Log()
    spec = model_spec(ranks=1, log_codec=Codec.BF16)
    log.add(*opening_commands(spec))
    first = Node(log, 1)
    first.lead()
    Rank(first, spec, weights_codec=Codec.BF16).push(0, 0, 1, 2)
    first.settle()
    second = Node(log, 2)
    second.apply()
    second.lead(2)
    rank = Rank(second, spec, weights_codec=Codec.BF16)
    rank.push(0, 0)
    assert rank.replies.seen == [(0, 1, "DUPLICATE")]
    assert rank.replies.frames[0].codec is Codec.BF16
    assert bytes(rank.replies.frames[0].payload) == bytes(codecs.encode(Codec.BF16, first.weights(0)))
