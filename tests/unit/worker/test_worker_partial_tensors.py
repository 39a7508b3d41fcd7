"""Tests partial pulls and pushes by tensor name, frozen tensors and reusable specs."""

from __future__ import annotations

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.optimizers import sgd
from paramserver.worker.pull.parts import Parts
from tests.unit.worker.fake import LEARNING_RATE, FakeCluster
from tests.unit.worker.helpers import BLOCK_BYTES, BLOCKS, SHAPES, client_of, gradients, initial, model_of

# Each block has 1,024 elements. Tensor a occupies 0 to 1999, b 2000 to 4999, and c 5000.
FIRST, LAST = {0, 1}, {4}


def parts() -> Parts:
    tensors = tuple(TensorSpec(name, shape) for name, shape in SHAPES.items())
    return Parts(Layout(ModelSpec("m", tensors, sgd(0.1), 1, block_bytes=BLOCK_BYTES)))


def test_part_lists_its_blocks_spans_and_gaps() -> None:
    """A set of tensors maps to the blocks that hold it. Gaps are the ranges in those blocks that belong to other
    tensors.
    """
    selection = parts().of(["a"])
    assert selection.blocks == FIRST
    assert selection.spans == (slice(0, 2048),)
    assert selection.gaps == (slice(2000, 2048),)
    ends = parts().of(["c", "a"])
    assert ends.names == ("a", "c")
    assert ends.blocks == FIRST | LAST
    assert ends.spans == (slice(0, 2048), slice(4096, 5001))
    assert ends.gaps == (slice(2000, 2048), slice(4096, 5000))
    everything = parts().of(SHAPES)
    assert (len(everything.blocks), everything.gaps) == (BLOCKS, ())


@pytest.mark.parametrize(
    ("names", "pattern"), [([], "at least one"), (["x", "a"], "'x'.*unknown"), ("a", "not one string")]
)
def test_invalid_tensor_selection_is_rejected(names: list[str] | str, pattern: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=pattern):
        parts().of(names)


def test_partial_pull_requests_only_the_needed_blocks() -> None:
    """Pulling `a` requests blocks 0 and 1. The result can be reused as `out` only for the same tensors."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        model.push_pull(gradients(0)).result()
        cluster.pulls.clear()
        weights = model.pull(["a"])
        assert list(weights) == ["a"]
        assert np.array_equal(weights["a"], initial()["a"] - LEARNING_RATE * gradients(0)["a"])
        assert (weights.version, weights.versions, weights.whole) == (1, (1, 1), False)
        asked = {request.group: list(request.blocks) for _, request in cluster.pulls}
        assert asked == {1: [], 2: [1]}, "all blocks of group 1, and one of group 2"
        assert weights.digest() == model.pull(["a"]).digest() != model.pull(["b"]).digest()
        assert model.pull(["a"], out=weights) is weights
        with pytest.raises(errors.InvalidArgument, match="out: tensor"):
            model.pull(["b"], out=weights)
        with pytest.raises(errors.InvalidArgument, match="out: tensor"):
            model.push_pull(gradients(1), out=weights)
        assert model.pull(["c"], if_newer_than=1) is None


def test_partial_push_sends_other_blocks_empty() -> None:
    """Only `c` has a gradient. Every block's version advances, and the other weights are unchanged
    (S6 two-versions).
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        model.push_pull({name: np.full(shape, 100, np.float32) for name, shape in SHAPES.items()}).result()
        before = model.pull()
        cluster.payloads.clear()
        after = model.push_pull({"c": np.ones(1, np.float32)}, partial=True).result()
        sent = {block: len(payload) for block, _, payload in cluster.payloads}
        assert sent == {0: 0, 1: 0, 2: 0, 3: 0, 4: 4 * 905}
        assert after.versions == (2,) * BLOCKS
        assert np.array_equal(after["a"], before["a"])
        assert np.array_equal(after["b"], before["b"]), "the rest of c's block must be zeros"
        assert after["c"][0] == before["c"][0] - LEARNING_RATE
        with pytest.raises(errors.InvalidArgument, match="nothing"):
            model.push_pull({"c": np.ones(1, np.float32)})
        with pytest.raises(errors.InvalidArgument, match=r"'c'.*shape \(1,\).*shape \(2,\)"):
            model.push_pull({"c": np.ones(2, np.float32)}, partial=True)
        with pytest.raises(errors.InvalidArgument, match="'x'"):
            model.push_pull({"x": np.ones(2, np.float32)}, partial=True)


def test_partial_push_checks_only_the_given_tensors() -> None:
    """A rejected push leaves NaN in the buffer for `a`. A later push of only `c` ignores it."""
    with client_of(FakeCluster()) as client:
        model = model_of(client)
        bad = gradients(0)
        bad["a"][0, 0] = np.nan
        with pytest.raises(errors.NonFinite):
            model.push_pull(bad)
        assert model.push_pull({"c": np.ones(1, np.float32)}, partial=True).result().version == 1
        with pytest.raises(errors.NonFinite, match="tensor 'c' at element 0"):
            model.push_pull({"c": np.full(1, np.nan, np.float32)}, partial=True)


def test_one_spec_can_create_several_models() -> None:
    """One Spec creates two models and compares equal to their specs. Passing spec options alongside it is rejected."""
    cluster = FakeCluster()
    spec = paramserver.Spec(SHAPES, sgd(0.5), block_bytes=BLOCK_BYTES, mode=paramserver.bsp())
    with client_of(cluster) as client:
        for name in ("one", "two", "one"):
            model = client.model(name, spec, rank=0, initial=initial)
            assert (model.spec.name, paramserver.Spec.of(model.spec)) == (name, spec)
        assert len(cluster.models) == 2
        with pytest.raises(errors.InvalidArgument, match="ranks, mode passed together with a Spec"):
            client.model("one", spec, ranks=1, mode=paramserver.bsp())
    assert hash(spec) == hash(paramserver.Spec.of(spec.named("x")))
    assert spec != paramserver.Spec(SHAPES, sgd(0.25), block_bytes=BLOCK_BYTES)


def test_mode_given_as_a_string_is_rejected() -> None:
    with client_of(FakeCluster()) as client:
        with pytest.raises(errors.InvalidArgument, match=r"mode 'asp'.*expected paramserver.bsp\(\)"):
            client.model("m", SHAPES, optimizer=sgd(0.5), mode="asp")


def test_frozen_tensors_never_change() -> None:
    """A frozen tensor is sent as empty blocks, or as zeros in a shared block. Passing a gradient for it is rejected."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client, frozen=["a"])
        before = model.pull()
        trained = {name: array for name, array in gradients(0).items() if name != "a"}
        buffer = model.buffer()
        buffer.flat[:] = 1
        model.accumulate(trained)
        for given in (None, trained, buffer):
            cluster.payloads.clear()
            after = model.push_pull(given).result()
            sent = {block: payload for block, _, payload in cluster.payloads}
            assert sent[0] == b""
            assert np.frombuffer(sent[1], np.float32).tolist() == [0.0] * (2000 - 1024) + [1.0] * (2048 - 2000)
            assert after["a"].tobytes() == before["a"].tobytes()
        assert np.array_equal(after["b"], before["b"] - 3 * LEARNING_RATE)
        assert (buffer.flat == 1).all()
        with pytest.raises(errors.InvalidArgument, match="'a': expected no gradient, because it is frozen"):
            model.push_pull(gradients(0))
        with pytest.raises(errors.InvalidArgument, match="'a': expected no gradient"):
            model.push_pull({"a": gradients(0)["a"]}, partial=True)
        with pytest.raises(errors.InvalidArgument, match=r"'c'.*nothing"):
            model.push_pull({"b": trained["b"]})
        assert model.push_pull({"b": trained["b"]}, partial=True).result().version == 4


@pytest.mark.parametrize(("frozen", "pattern"), [(["x"], "'x'"), (list(SHAPES), "all tensors")])
def test_invalid_frozen_tensors_are_rejected(frozen: list[str], pattern: str) -> None:
    """Unknown names and freezing every tensor are errors."""
    with client_of(FakeCluster()) as client:
        with pytest.raises(errors.InvalidArgument, match=pattern):
            model_of(client, frozen=frozen)


def test_weight_decay_allows_frozen_tensors_in_separate_blocks() -> None:
    """The frozen tensor fills exactly two blocks. The model opens with weight decay, and the tensor is unchanged."""
    shapes = {"frozen": (2048,), "trained": (10,)}
    values = {name: np.ones(shape, np.float32) for name, shape in shapes.items()}
    with client_of(FakeCluster()) as client:
        model = client.model(
            "m",
            shapes,
            optimizer=sgd(0.5, weight_decay=0.1),
            rank=0,
            initial=values,
            block_bytes=BLOCK_BYTES,
            frozen=["frozen"],
        )
        assert model.push_pull({"trained": np.ones(10)}).result()["frozen"].min() == 1
