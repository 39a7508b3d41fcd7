"""Tests models with thousands of small tensors that share blocks."""

from __future__ import annotations

import gc

import numpy as np
import pytest

from paramserver.model.layout import Layout
from paramserver.model.spec import TENSORS_MAX, ModelSpec, TensorSpec
from paramserver.numerics.optimizers import sgd
from paramserver.server.catalogue.commands import COMMAND_BYTES_MAX, CommandEnvelope, CreateModel, decode, encode
from paramserver.wire import protos
from paramserver.wire.protos import SPEC_BYTES_MAX, shared_spec_proto, spec_from_proto, spec_to_proto
from paramserver.worker.cluster import catalogue
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of

COUNT = 3000
STEPS = 3


def shapes() -> dict[str, tuple[int, ...]]:
    random = np.random.default_rng(8)
    return {
        f"layers.{i}.weight": tuple(int(n) for n in random.integers(1, 4, random.integers(0, 3))) for i in range(COUNT)
    }


def cut(flat: np.ndarray, into: dict[str, tuple[int, ...]]) -> dict[str, np.ndarray]:
    ends = np.cumsum([int(np.prod(shape)) for shape in into.values()])[:-1]
    return {name: part.reshape(into[name]) for name, part in zip(into, np.split(flat, ends), strict=True)}


def test_many_small_tensors_train_identically_to_one_flat_tensor() -> None:
    """The same data is trained as 3,000 tensors and as one. The frames, payloads and digests match."""
    small = shapes()
    elements = sum(int(np.prod(shape)) for shape in small.values())
    random = np.random.default_rng(9)
    drawn = [random.standard_normal(elements, dtype=np.float32) for _ in range(STEPS + 1)]
    seen, digests = [], []
    for parts in (lambda flat: cut(flat, small), lambda flat: {"all": flat}):
        cluster = FakeCluster()
        with client_of(cluster) as client:
            model = client.model(
                "m", parts(drawn[0]), optimizer=sgd(0.5), rank=0, initial=parts(drawn[0]), block_bytes=4096
            )
            run_digests = [model.pull().digest()]
            for gradient in drawn[1:]:
                weights = model.push_pull(parts(gradient)).result()
                run_digests.append(weights.digest())
            assert np.concatenate([np.ravel(part) for part in weights.values()]).tobytes() == weights.flat.tobytes()
            digests.append(run_digests)
            seen.append((sorted(cluster.frames), sorted(cluster.payloads)))
    assert digests[0] == digests[1]
    assert seen[0] == seen[1]
    assert len(set(digests[0])) == STEPS + 1


def test_flattening_many_tensors_rarely_triggers_garbage_collection() -> None:
    """Flattening and unflattening 10,000 tensors three times causes at most two collections, which can cost more
    than the step.
    """
    place = Layout(ModelSpec("m", tuple(TensorSpec(f"t{i}", (2, 2)) for i in range(10_000)), sgd(0.1), 1))
    tensors = {f"t{i}": np.zeros((2, 2), np.float32) for i in range(10_000)}
    out = place.flatten(tensors)
    collections: list[str] = []

    def note(phase: str, info: dict[str, int]) -> None:
        collections.append(phase)

    gc.collect()
    gc.callbacks.append(note)
    try:
        for _ in range(3):
            place.flatten(tensors, out)
            place.unflatten(out)
    finally:
        gc.callbacks.remove(note)
    assert len(collections) <= 4


def test_spec_conversion_to_and_from_protobuf_is_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    """Opening a model parses its spec once despite several RPCs. Serialization stays correct with more specs than
    the cache holds.
    """
    read: list[str] = []

    def counted(message: object) -> ModelSpec:
        read.append("read")
        return spec_from_proto(message)

    monkeypatch.setattr(catalogue, "spec_from_proto", counted)
    cluster = FakeCluster()
    with client_of(cluster) as client:
        client.model("m", {"a": (3,)}, optimizer=sgd(0.5), rank=0, initial={"a": np.zeros(3)})
        assert len(cluster.calls) > 3
        assert read == ["read"]
        client.model("n", {"a": (4,)}, optimizer=sgd(0.5), rank=0, initial={"a": np.zeros(4)})
        assert read == ["read"] * 2, "a second model's spec must be read separately"
        assert client.model("m").spec.tensors == (TensorSpec("a", (3,)),)
    spec = ModelSpec("m", (TensorSpec("a", (3,)),), sgd(0.5), 1)
    assert shared_spec_proto(spec) is shared_spec_proto(spec)
    assert shared_spec_proto(spec) == spec_to_proto(spec)
    others = [ModelSpec("m", (TensorSpec("a", (3,)),), sgd(0.5), 1 + i) for i in range(2 * protos.KNOWN_SPECS_MAX)]
    assert [shared_spec_proto(other).ranks for other in others] == [other.ranks for other in others]


@pytest.mark.parametrize(
    ("count", "name"), [(10_000, "transformer.encoder.layers.{}.attention.self.query.weight"), (TENSORS_MAX, "t{}")]
)
def test_specs_of_thousands_of_tensors_fit_into_a_command(count: int, name: str) -> None:
    spec = ModelSpec("m", tuple(TensorSpec(name.format(i), (64, 3)) for i in range(count)), sgd(0.1), 1)
    assert spec.validate() == []
    assert spec_to_proto(spec).ByteSize() <= SPEC_BYTES_MAX
    command = encode(CommandEnvelope(CreateModel(spec), 1, 1, b"d" * 32))
    assert len(command) <= COMMAND_BYTES_MAX
    assert decode(command).command == CreateModel(spec)
