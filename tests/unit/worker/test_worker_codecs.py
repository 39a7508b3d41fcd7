"""Tests gradient and weight compression in the client, and conditional pulls with `if_newer_than`."""

from __future__ import annotations

import weakref
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics import codecs
from paramserver.numerics.codecs import Codec, Encoded, encode
from paramserver.numerics.optimizers import sgd
from paramserver.wire.frames import BlockStatus
from paramserver.worker.checkpoint.file_flat import FileFlat
from paramserver.worker.push import contributions, initial_values
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import BLOCKS, SHAPES, applied_once, client_of, gradients, initial, model_of
from tests.unit.worker.pushes import acknowledge, blocks_of, shard_push

LOSSY = ("bf16", "fp16")


def random_gradients(scale: float = 1.0) -> dict[str, np.ndarray]:
    """Return random gradients that 16-bit codecs cannot represent exactly."""
    random = np.random.default_rng(5)
    return {name: (scale * random.standard_normal(shape)).astype(np.float32) for name, shape in SHAPES.items()}


@pytest.mark.parametrize("name", LOSSY)
def test_gradient_codec_compresses_only_gradients(name: str) -> None:
    """With a 16-bit codec, the payload has two bytes per element. The returned fp32 weights reflect the rounded
    gradient.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client, codec=name)
        assert (model.codec, model.weights_codec) == (Codec[name.upper()], Codec.FP32)
        weights = model.push_pull(random_gradients()).result()
        sizes = [len(payload) for _, step, payload in cluster.payloads[-BLOCKS:]]
        assert sum(sizes) == 2 * 5001
        expected = initial()["a"] - 0.5 * codecs.decode(
            model.codec, bytes(encode(model.codec, random_gradients()["a"].ravel())), 2000
        ).reshape(40, 50)
        assert np.array_equal(weights["a"], expected)
        assert applied_once(cluster, 1)


@pytest.mark.parametrize("name", LOSSY)
def test_compressed_weights_are_identical_on_every_read_path(name: str) -> None:
    """`push_pull`, `pull` and a new client all get the same rounded weights, while the servers keep fp32."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client, weights_codec=name)
        codec = Codec[name.upper()]
        pushed = model.push_pull(random_gradients()).result()
        assert {hello.weights_codec for hello in cluster.hellos if hello.lease_epoch} == {codec}
        assert model.pull().digest() == pushed.digest()
        assert {request.codec for _, request in cluster.pulls} == {codec}
        assert model.pull(version=1).digest() == pushed.digest()
        kept = np.concatenate([weights for _, weights in sorted(next(iter(cluster.models.values())).weights.items())])
        assert pushed.flat.tobytes() == codecs.decode(codec, bytes(encode(codec, kept)), kept.size).tobytes()
        assert pushed.flat.tobytes() != kept.tobytes()
        cluster.without_weights = True
        later = model.push_pull(random_gradients()).result()
        cluster.without_weights = False
        assert model.pull().digest() == later.digest()
    with client_of(cluster) as again:
        assert model_of(again, weights_codec=name).pull().digest() == later.digest()


def test_response_in_the_wrong_codec_raises_protocol_error() -> None:
    """An older server returns fp32 instead of bf16. Accepting that would give this rank different weights from the
    other ranks.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client, weights_codec="bf16")
        cluster.old_codec = Codec.FP32
        for call in (model.pull, lambda: model.push_pull(gradients(0)).result()):
            with pytest.raises(errors.ProtocolError, match="FP32, where BF16 was asked for"):
                call()


@pytest.mark.parametrize("field", ["codec", "weights_codec", "log_codec"])
@pytest.mark.parametrize("value", ["int4", "", "BF16", 3, np.float16])
def test_unknown_codec_is_rejected_before_the_model_is_created(field: str, value: Any) -> None:
    cluster = FakeCluster()
    with client_of(cluster) as client, pytest.raises(errors.InvalidArgument, match=f"{field} .*'fp32', 'bf16', 'fp16'"):
        model_of(client, **{field: value})
    assert not cluster.models


def test_log_codec_is_part_of_the_model_spec() -> None:
    """Reopening a bf16 model with fp16 or the default log codec raises SpecMismatch. The alias `bfloat16` matches."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client, log_codec=paramserver.Codec.BF16)
        assert model.spec.log_codec is Codec.BF16
        with pytest.raises(errors.SpecMismatch):
            model_of(client, rank=None, log_codec="fp16")
        with pytest.raises(errors.SpecMismatch):
            model_of(client, rank=None)
        assert model_of(client, rank=None, log_codec="bfloat16").spec == model.spec
        assert client.model("demo").spec == model.spec


# --- beyond the range of a codec (S10 whole-gradient-decisions)
# ------------------------------------------------------------------------


@pytest.mark.parametrize(("codec", "largest", "wider"), [("fp16", 65_520.0, "bf16"), ("bf16", 3.4e38, "fp32")])
def test_overflow_hint_suggests_a_wider_codec(codec: str, largest: float, wider: str) -> None:
    """The hint suggests bf16 when fp16 overflows, and fp32 when bf16 overflows."""
    with client_of(FakeCluster()) as client:
        wrong = gradients(0)
        wrong["b"][17] = largest
        with pytest.raises(errors.NonFinite, match=f"the largest {codec}") as caught:
            model_of(client, codec=codec).push_pull(wrong)
        assert f"codec='{wider}'" in caught.value.hint


def test_gradient_that_overflows_the_codec_is_rejected_before_sending() -> None:
    """With fp16, -70,000 is rejected as an overflow and NaN as non-finite. The largest value, 65,504, is accepted."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client, codec="fp16")
        cluster.frames.clear()
        wrong = gradients(0)
        wrong["b"][17] = -70_000.0
        with pytest.raises(errors.NonFinite, match=r"-70000\.0 in tensor 'b' at element 17, beyond 65504") as caught:
            model.push_pull(wrong)
        assert "scale the loss down" in caught.value.hint
        assert (caught.value.tensor, caught.value.step) == ("b", 0)
        assert not cluster.frames
        wrong["b"][17] = np.nan
        with pytest.raises(errors.NonFinite, match="nan in tensor 'b' at element 17") as caught:
            model.push_pull(wrong)
        assert "beyond" not in str(caught.value)
        wrong["b"][17] = 65_504.0
        model.push_pull(wrong).result()


def test_codec_overflow_follows_the_non_finite_policy() -> None:
    """An fp16 overflow skips the step under SKIP, and produces an infinite weight under ALLOW."""
    for policy, kind in ((paramserver.NonFinite.SKIP, True), (paramserver.NonFinite.ALLOW, False)):
        cluster = FakeCluster()
        with client_of(cluster) as client:
            model = model_of(client, codec="fp16", non_finite=policy)
            wrong = gradients(0)
            wrong["c"][0] = 1e6
            weights = model.push_pull(wrong).result()
            assert np.isneginf(weights["c"][0]) != kind
            assert np.array_equal(weights["b"], initial()["b"]) == kind


# --- the bytes of a step --------------------------------------------------------------------------------------------


def test_initial_values_are_read_only_shortly_before_they_are_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    """A checkpoint of 200 blocks does not accumulate in memory, because few blocks per group are held at a time."""
    read, most = [], 0
    size = 200 * 1024

    class Recording(FileFlat):
        def __getitem__(self, place):
            nonlocal most
            read.append(weakref.ref(values := super().__getitem__(place)))
            most = max(most, sum(reference() is not None for reference in read))
            return values

    values, cluster = np.arange(size, dtype=np.float32), FakeCluster(1)
    monkeypatch.setattr(initial_values, "_laid_out", lambda *_: Recording(size, [(0, values)]))
    with client_of(cluster) as client:
        client.model("large", optimizer=sgd(0.1), initial={"w": values}, block_bytes=4096)
    assert b"".join(payload for _, _, payload in cluster.payloads) == values.tobytes()
    assert len(read) == 200
    assert most <= initial_values.AHEAD_BLOCKS + 2


@pytest.mark.parametrize("codec", tuple(Codec))
def test_block_is_encoded_once_and_resent_unchanged(codec: Codec, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three blocks are sent twice. The encoder runs three times, and the second send reuses the payloads
    (S12 encode-once).
    """
    encoded: list[Codec] = []

    def counting(which: Codec, values: Any) -> memoryview:
        encoded.append(which)
        return encode(which, values)

    monkeypatch.setattr(contributions, "encode", counting)
    layout = Layout(ModelSpec("m", (TensorSpec("w", (3000,)),), sgd(0.1), 1, block_bytes=4096))
    gradient = np.random.default_rng(1).standard_normal(3000, dtype=np.float32)
    step = shard_push(layout, gradient, codec=codec)
    first, again = blocks_of(step), blocks_of(step)
    assert encoded == [codec] * 3
    for frame, resent in zip(first, again, strict=True):
        assert (frame.codec, frame.crc) == (resent.codec, resent.crc)
        assert frame.payload is resent.payload
    assert isinstance(codecs.received(codec, first[0].payload, 1024), Encoded) == (codec is not Codec.FP32)  # type: ignore[union-attr]


def test_acknowledged_payload_is_freed() -> None:
    """Two blocks are sent and one is acknowledged. Only the other block's payload stays in memory."""
    layout = Layout(ModelSpec("m", (TensorSpec("w", (2048,)),), sgd(0.1), 1, block_bytes=4096))
    gradient = np.ones(2048, np.float32)
    step = shard_push(layout, gradient, codec=Codec.BF16)
    held = [weakref.ref(block.payload) for block in blocks_of(step)]
    acknowledge(step, 1)
    assert [reference() is not None for reference in held] == [True, False]


# --- conditional pulls


def reader_of(client: Any) -> Any:
    return client.model("demo")


def test_conditional_pull_returns_none_until_a_newer_version_exists() -> None:
    """Before a step, the pull returns None and leaves `out` untouched. After the step, it fills `out` with version
    1.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        reader = reader_of(client)
        weights = reader.pull()
        assert weights.version == 0
        cluster.pulls.clear()
        untouched = weights.flat.tobytes()
        assert reader.pull(if_newer_than=weights.version, out=weights) is None
        assert weights.flat.tobytes() == untouched
        assert [request.if_newer_than for _, request in cluster.pulls] == [0, 0, 0]
        after = model.push_pull(gradients(0)).result()
        newer = reader.pull(if_newer_than=weights.version, out=weights)
        assert newer is weights
        assert (newer.version, newer.digest()) == (1, after.digest())
        assert reader.pull(if_newer_than=1) is None
        assert reader.pull(if_newer_than=0).digest() == after.digest()
        assert reader.pull(if_newer_than=7) is None


@pytest.mark.parametrize(
    "options", [{}, {"min_version": 0}, {"consistency": paramserver.LINEARIZABLE}], ids=["newest", "least", "linear"]
)
@pytest.mark.usefixtures("client_time")
def test_conditional_pull_returns_all_blocks_if_any_is_newer(options: dict[str, Any]) -> None:
    """Only block 3 has advanced. The result includes every block, and a default pull first waits for all of them to
    advance.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client, ranks=2)
        reader = reader_of(client)
        fake = next(iter(cluster.models.values()))
        fake.before[3] = fake.weights[3]
        fake.weights[3], fake.versions[3] = fake.weights[3] + 1, 1
        if not options:
            # Like an unconditional pull, this waits for the other blocks.
            with pytest.raises(errors.DeadlineExceeded):
                reader.pull(if_newer_than=0, timeout=0.2)
            for block in set(range(BLOCKS)) - {3}:
                fake.before[block] = fake.weights[block]
                fake.weights[block], fake.versions[block] = fake.weights[block] + 1, 1
        got = reader.pull(if_newer_than=0, **options)
        assert got is not None
        kept = np.concatenate([weights for _, weights in sorted(fake.weights.items())])
        assert got.flat.tobytes() == kept.tobytes()
        assert got.versions == tuple(fake.versions[block] for block in range(BLOCKS))
        assert model.rank == 0


def test_up_to_date_rank_resolves_a_conditional_pull_locally() -> None:
    """A rank that has just produced version 1 returns None for `if_newer_than=1` without sending a request."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        model.push_pull(gradients(0)).result()
        cluster.pulls.clear()
        assert model.pull(if_newer_than=1) is None
        assert not cluster.pulls
        assert model.pull(if_newer_than=0).version == 1


def test_invalid_if_newer_than_is_rejected() -> None:
    """A pull raises InvalidArgument if `if_newer_than` is combined with `version`, is negative or is too large."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        with pytest.raises(errors.InvalidArgument, match="version and if_newer_than"):
            model.pull(version=0, if_newer_than=0)
        for wrong in (-1, 2**62):
            with pytest.raises(errors.InvalidArgument, match="if_newer_than"):
                model.pull(if_newer_than=wrong)


def test_incorrect_not_newer_response_raises_protocol_error() -> None:
    """The server responds with NOT_NEWER although the pull needs the weights. The client raises instead of returning
    None.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        model.push_pull(gradients(0)).result()
        fake = next(iter(cluster.models.values()))
        fake.versions = dict.fromkeys(fake.versions, 1)

        def lying(address: str, request: Any) -> Any:
            frames = FakeCluster.pull(cluster, address, request)
            return [replace(frame, status=BlockStatus.NOT_NEWER, payload=b"") for frame in frames]

        cluster.pull = lying  # type: ignore[method-assign]
        reader = reader_of(client)
        for options in ({"if_newer_than": 0}, {"min_version": 0}):
            with pytest.raises(errors.ProtocolError, match="sent no weights for block"):
                reader.pull(**options)
