"""Validation, defaults and serialization of model specs."""

from __future__ import annotations

from dataclasses import replace

import pytest

from paramserver.model.spec import (
    BLOCK_BYTES_DEFAULT,
    PARAMETERS_MAX,
    ModelSpec,
    NonFinite,
    Reduction,
    TensorSpec,
    optimizer_fields,
    usual_block_bytes,
)
from paramserver.numerics.optimizers import OPTIMIZERS, OptimizerSpec, adam, momentum, sgd
from paramserver.numerics.types import BLOCK_BYTES_MAX, Codec
from paramserver.wire.protos import (
    RankView,
    spec_from_proto,
    spec_to_proto,
    valid_spec_from_proto,
    view_from_proto,
    view_to_proto,
)


def spec(optimizer: OptimizerSpec | None = None) -> ModelSpec:
    tensors = (TensorSpec("layer1.weight", (3, 4)), TensorSpec("scalar", ()))
    return ModelSpec("my model", tensors, optimizer or sgd(0.1), 2)


EXAMPLES = [example for optimizer in OPTIMIZERS.values() for example in optimizer.examples()]


@pytest.mark.parametrize("optimizer", EXAMPLES, ids=str)
def test_spec_round_trips_through_protobuf(optimizer: OptimizerSpec) -> None:
    original = ModelSpec("m", spec().tensors, optimizer, 64, Reduction.SUM, NonFinite.ALLOW, block_bytes=8192)
    assert original.validate() == []
    assert valid_spec_from_proto(spec_to_proto(original)) == original


def test_unset_log_codec_means_fp32() -> None:
    """The default codec is not serialized, so specs from before the field existed keep their bytes."""
    message = spec_to_proto(spec())
    assert message.log_codec == 0
    assert spec_from_proto(message).log_codec is Codec.FP32
    message.log_codec = 1
    assert spec_from_proto(message) == spec()
    assert message.SerializeToString() != spec_to_proto(spec()).SerializeToString()
    assert spec_to_proto(spec_from_proto(message)).SerializeToString() == spec_to_proto(spec()).SerializeToString()


@pytest.mark.parametrize("codec", [Codec.BF16, Codec.FP16])
def test_lossy_log_codec_is_compared_and_serialized(codec: Codec) -> None:
    lossy = replace(spec(), log_codec=codec)
    assert lossy.validate() == []
    assert lossy != spec()
    assert valid_spec_from_proto(spec_to_proto(lossy)) == lossy


def test_hyperparameters_are_rounded_to_float32_on_creation() -> None:
    assert sgd(0.1).learning_rate != 0.1
    assert sgd(0.1).learning_rate == pytest.approx(0.1, rel=1e-7)
    assert sgd(1e300).learning_rate == float("inf")


def test_hyperparameters_print_without_rounding_noise() -> None:
    shown = "Adam(learning_rate=0.004, beta1=0.9, beta2=0.999, epsilon=1e-08, weight_decay=0)"
    assert str(adam(0.004)) == shown
    assert str(momentum(1 / 3)) == "Momentum(learning_rate=0.33333334, momentum=0.9, nesterov=False, weight_decay=0)"


def test_omitted_fields_get_defaults() -> None:
    message = spec_to_proto(spec())
    for field in ("reduction", "non_finite", "block_bytes"):
        message.ClearField(field)
    decoded = spec_from_proto(message)
    assert (decoded.reduction, decoded.non_finite, decoded.block_bytes) == (Reduction.MEAN, NonFinite.REJECT, 1 << 20)


def test_all_problems_are_reported_at_once() -> None:
    """A spec with six invalid fields yields one problem per field."""
    wrong = ModelSpec("", (TensorSpec("a", (0,)), TensorSpec("a", (1,))), sgd(-1.0), 0, block_bytes=5)
    fields = [problem.field for problem in wrong.validate()]
    assert fields == [
        "name",
        "optimizer.learning_rate",
        "ranks",
        "block_bytes",
        "tensors[0].shape",
        "tensors[1].name",
    ]


def test_views_round_trip() -> None:
    view = RankView(3, 9, (1, 0, 7))
    assert view_from_proto(view_to_proto(view)) == view


def test_parameters_are_counted() -> None:
    assert spec().parameters == 13


def test_default_block_size_depends_on_model_size_and_grouping() -> None:
    mib = 1 << 18
    assert [usual_block_bytes(n) for n in (1, 8 * mib - 1, 32 * mib, 64 * mib - 1)] == [BLOCK_BYTES_DEFAULT] * 4
    assert [usual_block_bytes(n * mib) >> 10 for n in (8, 15, 16)] == [256, 256, 512]
    assert [usual_block_bytes(n * mib, grouped=True) >> 10 for n in (8, 24, 32, 64, 128)] == [256, 256, 512, 1024, 2048]
    assert usual_block_bytes(mib, grouped=True) == BLOCK_BYTES_MAX
    assert [usual_block_bytes(n) for n in (64 * mib, PARAMETERS_MAX)] == [BLOCK_BYTES_MAX] * 2


def test_original_optimizers_keep_their_protobuf_messages() -> None:
    """SGD, momentum and Adam keep their dedicated messages. Logs and snapshots contain them, and releases before
    AdamW read no other form.
    """
    kinds = [spec_to_proto(replace(spec(), optimizer=optimizer)).optimizer.WhichOneof("kind") for optimizer in EXAMPLES]
    assert kinds == ["sgd", "sgd", "momentum", "momentum", "adam", "adam", *["named"] * (len(EXAMPLES) - 6)]


@pytest.mark.parametrize("optimizer", EXAMPLES, ids=str)
def test_optimizer_string_parses_to_an_equal_optimizer(optimizer: OptimizerSpec) -> None:
    fields = optimizer_fields(str(optimizer))
    kind = fields.pop("kind")
    assert kind == type(optimizer).__name__.lower()
    assert type(optimizer)(**fields) == optimizer  # type: ignore[arg-type]


def test_unknown_optimizer_string_is_kept_verbatim() -> None:
    assert optimizer_fields("Lion(0.1)") == {"kind": "Lion(0.1)"}
