"""Invalid model specs are rejected before memory is allocated. The error names the field and the expected value."""

from __future__ import annotations

import tracemalloc
from typing import Any

import pytest

from paramserver.common.errors import Refusal
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.optimizers import adam, momentum, sgd
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.protos import spec_to_proto, valid_spec_from_proto


def message(**change: Any) -> Any:
    """Return a valid spec message with the given fields replaced."""
    spec = ModelSpec("m", (TensorSpec("w", (2, 2)),), sgd(0.1), 1)
    proto = spec_to_proto(spec)
    for field, value in change.items():
        if field == "tensors":
            del proto.tensors[:]
            proto.tensors.extend(value)
        elif field == "optimizer":
            proto.optimizer.CopyFrom(value)
        else:
            setattr(proto, field, value)
    return proto


def rejection_of(proto: Any) -> Refusal:
    """Return the error for an invalid spec message, and check that validation allocates less than 64 MiB."""
    tracemalloc.start()
    try:
        with pytest.raises(Refusal) as caught:
            valid_spec_from_proto(proto)
        assert tracemalloc.get_traced_memory()[1] < 64 << 20
    finally:
        tracemalloc.stop()
    assert caught.value.code == "INVALID_ARGUMENT"
    assert caught.value.field
    assert caught.value.expected
    return caught.value


@pytest.mark.parametrize(
    "shape",
    [(-1,), (0,), (3, 0, 2), (2**62,), (2**31, 2**31, 2**31), (2**63 - 1, 2**63 - 1), (1,) * 33, (2**40, 1)],
    ids=str,
)
def test_invalid_shape_is_rejected(shape: tuple[int, ...]) -> None:
    rejection = rejection_of(message(tensors=[pb.TensorSpec(name="w", shape=shape, dtype=1)]))
    assert rejection.field == "tensors[0].shape"


def test_excessive_total_tensor_size_is_rejected() -> None:
    shape = (2**35,)
    tensors = [pb.TensorSpec(name=f"w{number}", shape=shape, dtype=1) for number in range(3)]
    assert rejection_of(message(tensors=tensors)).field == "tensors"


def test_too_many_blocks_are_rejected() -> None:
    tensors = [pb.TensorSpec(name="w", shape=(2**32,), dtype=1)]
    assert rejection_of(message(tensors=tensors, block_bytes=4096)).field == "block_bytes"


@pytest.mark.parametrize("dtype", [0, 2, 99, -1])
def test_unsupported_dtype_is_rejected(dtype: int) -> None:
    assert rejection_of(message(tensors=[pb.TensorSpec(name="w", shape=(1,), dtype=dtype)])).field == "tensors[0].dtype"


@pytest.mark.parametrize(
    "name",
    ["", "a" * 201, "a\nb", "\x1b[2J", "../etc/passwd", "a/b", "a\\b", ".hidden", "~root", " a", "a ", "\u202eevil"],
    ids=ascii,
)
def test_invalid_model_or_tensor_name_is_rejected(name: str) -> None:
    """Empty, long, padded, unprintable and path-like names fail with a short, printable message."""
    for proto, field in (
        (message(name=name), "name"),
        (message(tensors=[pb.TensorSpec(name=name, shape=(1,), dtype=1)]), "tensors[0].name"),
    ):
        rejection = rejection_of(proto)
        assert rejection.field == field
        assert rejection.message.isprintable()
        assert len(rejection.message) <= 400


def test_empty_oversized_or_duplicate_tensor_list_is_rejected() -> None:
    assert rejection_of(message(tensors=[])).field == "tensors"
    tensor = pb.TensorSpec(name="w", shape=(1,), dtype=1)
    assert rejection_of(message(tensors=[tensor] * 65_537)).field == "tensors"
    assert rejection_of(message(tensors=[tensor, tensor])).field == "tensors[1].name"


@pytest.mark.parametrize("ranks", [0, 1025, 2**32 - 1])
def test_out_of_range_rank_count_is_rejected(ranks: int) -> None:
    assert rejection_of(message(ranks=ranks)).field == "ranks"


@pytest.mark.parametrize("block_bytes", [1, 4095, 4097, 2**21 + 4096, 2**32 - 4096])
def test_invalid_block_size_is_rejected(block_bytes: int) -> None:
    assert rejection_of(message(block_bytes=block_bytes)).field == "block_bytes"


@pytest.mark.parametrize(("field", "value"), [("reduction", 3), ("non_finite", 9), ("log_codec", 4), ("log_codec", -1)])
def test_unsupported_enum_value_is_rejected(field: str, value: int) -> None:
    assert rejection_of(message(**{field: value})).field == field


def test_invalid_named_optimizer_is_rejected() -> None:
    """An unknown optimizer or a wrong parameter list fails with a short message that lists the valid names."""
    rate = pb.Parameter(name="learning_rate", value=0.1)
    for kind, parameters, expected in (
        ("lion", [rate], "one of sgd, momentum, adam, adamw, adagrad, rmsprop"),
        ("", [], "one of sgd, momentum, adam, adamw, adagrad, rmsprop"),
        ("adamw", [], "adamw with learning_rate, beta1, beta2, epsilon, weight_decay"),
        ("adamw", [rate, pb.Parameter(name="x" * 10_000)], "adamw with learning_rate"),
        ("adamw", [rate, pb.Parameter(name="__class__")], "adamw with learning_rate"),
    ):
        named = pb.NamedOptimizer(kind=kind, parameters=parameters)
        rejection = rejection_of(message(optimizer=pb.OptimizerSpec(named=named)))
        assert rejection.field == "optimizer"
        assert rejection.expected.startswith(expected)
        assert len(rejection.message) < 1000


NAN, INF = float("nan"), float("inf")


@pytest.mark.parametrize(
    ("optimizer", "field"),
    [
        (pb.OptimizerSpec(), "optimizer"),
        (pb.OptimizerSpec(sgd=pb.Sgd(learning_rate=NAN)), "optimizer.learning_rate"),
        (pb.OptimizerSpec(sgd=pb.Sgd(learning_rate=-0.1)), "optimizer.learning_rate"),
        (pb.OptimizerSpec(sgd=pb.Sgd(learning_rate=INF)), "optimizer.learning_rate"),
        (pb.OptimizerSpec(sgd=pb.Sgd(learning_rate=0.1, weight_decay=NAN)), "optimizer.weight_decay"),
        (pb.OptimizerSpec(momentum=pb.Momentum(learning_rate=0.1, momentum=1.0)), "optimizer.momentum"),
        (pb.OptimizerSpec(momentum=pb.Momentum(learning_rate=0.1, momentum=NAN)), "optimizer.momentum"),
        (pb.OptimizerSpec(adam=pb.Adam(learning_rate=0.1, beta1=1.0, epsilon=1e-8)), "optimizer.beta1"),
        (pb.OptimizerSpec(adam=pb.Adam(learning_rate=0.1, beta2=-0.1, epsilon=1e-8)), "optimizer.beta2"),
        (pb.OptimizerSpec(adam=pb.Adam(learning_rate=0.1, beta2=0.9)), "optimizer.epsilon"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_missing_optimizer_or_invalid_hyperparameter_is_rejected(optimizer: Any, field: str) -> None:
    assert rejection_of(message(optimizer=optimizer)).field == field


def test_hyperparameters_are_validated_as_float32() -> None:
    """Values that overflow float32 or round to 1.0 fail validation before they are sent."""
    for optimizer in (sgd(1e39), momentum(0.1, 1.0 - 1e-12), adam(beta2=0.99999999)):
        assert ModelSpec("m", (TensorSpec("w", (1,)),), optimizer, 1).validate()
