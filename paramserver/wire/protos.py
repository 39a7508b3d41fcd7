"""Converts model specifications (specs) and rank views to and from protobuf messages.

For every valid spec, `spec_from_proto(spec_to_proto(s)) == s`. Incoming messages are untrusted. This module rejects
unknown enum values, and `ModelSpec.validate()` checks the ranges.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, lru_cache
from typing import Any

from paramserver.common.errors import Reason, invalid, refuse_problems
from paramserver.model import history
from paramserver.model.spec import BLOCK_BYTES_DEFAULT, DType, Mode, ModelSpec, NonFinite, Reduction, TensorSpec
from paramserver.numerics.optimizers import KINDS, OPTIMIZERS, OptimizerSpec
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import Codec
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import build, read

SPEC_BYTES_MAX = 1536 << 10
"""The maximum size of a serialized spec, enough for the names and shapes of tens of thousands of tensors."""
KNOWN_SPECS_MAX = 32
"""The number of spec messages that are cached."""


@dataclass(frozen=True, slots=True)
class RankView:
    """Records which worker holds each rank from step `first_step` onward. A lease epoch identifies each worker.

    `lease_epochs` is indexed by rank, and 0 means that no worker has claimed the rank. In elastic training, the ranks
    with a nonzero epoch are the ones that contribute.
    """

    number: int
    first_step: int
    lease_epochs: tuple[int, ...]
    weights: tuple[int, ...] = ()
    """For a model that trains in rounds, the weight of each rank in the round `first_step`. The view then lists that
    round's participants. The tuple is empty before the first round.
    """


def check_spec_size(message: pb.ModelSpec) -> None:
    """Raise `Refusal` (TOO_LARGE) if the spec exceeds SPEC_BYTES_MAX."""
    size = message.ByteSize()
    if size > SPEC_BYTES_MAX:
        expected = f"at most {SPEC_BYTES_MAX} bytes of names and shapes"
        received = f"{size} bytes in {len(message.tensors)} tensors"
        hint = "give the tensors shorter names, or merge small tensors"
        raise invalid("spec", expected, received, reason=Reason.TOO_LARGE, hint=hint)


def enum_value[E](kind: Callable[[int], E], field: str, value: int) -> E:
    """Return the enum member for `value`, or raise a `Refusal` that names the field."""
    try:
        member: E = _members(kind)[value]
    except KeyError:
        names = ", ".join(one.name for one in kind)  # type: ignore[attr-defined]
        raise invalid(field, f"one of {names}", value) from None
    return member


@cache
def _members(kind: Any) -> dict[int, Any]:
    """Return an enum's members by value. Looking a member up here is several times faster than calling the enum."""
    return {member.value: member for member in kind}


_OWN_MESSAGES = frozenset(field.name for field in pb.OptimizerSpec.DESCRIPTOR.fields) - {
    "named",
    "grouped",
    "with_tables",
    "with_history",
}
"""The original optimizer kinds, which each have their own protobuf message. Newer kinds use `named`."""


def optimizer_to_proto(optimizer: OptimizerSpec) -> Any:
    message, numbers = pb.OptimizerSpec(), optimizer.numbers()
    if optimizer.kind not in _OWN_MESSAGES:
        message.named.kind = optimizer.kind
        message.named.parameters.extend(pb.Parameter(name=name, value=value) for name, value in numbers.items())
        return message
    own = getattr(message, optimizer.kind)
    for name, value in numbers.items():
        setattr(own, name, value)
    own.SetInParent()  # Select this kind even if all its fields are zero.
    return message


def optimizer_from_proto(message: Any) -> OptimizerSpec:
    kind, own = message.WhichOneof("kind"), message.named
    if kind in _OWN_MESSAGES:
        own = getattr(message, kind)
        return OPTIMIZERS[kind](**{field.name: getattr(own, field.name) for field in own.DESCRIPTOR.fields})
    if own.kind not in KINDS:
        raise invalid("optimizer", f"one of {', '.join(OPTIMIZERS)}", own.kind or "none of them")
    try:
        return KINDS[own.kind].of({parameter.name: parameter.value for parameter in own.parameters})
    except ValueError as error:
        raise invalid("optimizer", str(error), ", ".join(parameter.name for parameter in own.parameters)) from None


def _tensor_to_proto(tensor: TensorSpec) -> Any:
    return pb.TensorSpec(
        name=tensor.name,
        shape=tensor.shape,
        dtype=int(tensor.dtype),  # type: ignore[arg-type]
        group=tensor.group,
        buffer=tensor.buffer,
        aliases=tensor.aliases,
    )


def _tensor_from_proto(position: int, message: Any) -> TensorSpec:
    dtype = enum_value(DType, f"tensors[{position}].dtype", message.dtype)
    return TensorSpec(message.name, tuple(message.shape), dtype, message.group, message.buffer, tuple(message.aliases))


def _table_from_json(text: str) -> TableSpec:
    try:
        return TableSpec.from_json(text)
    except ValueError as error:
        raise invalid("tables", "the specification of a table", str(error)) from None


def spec_to_proto(spec: ModelSpec) -> Any:
    optimizer = optimizer_to_proto(spec.optimizer)
    if spec.param_groups:
        groups = map(optimizer_to_proto, spec.param_groups)
        optimizer = pb.OptimizerSpec(grouped=pb.GroupedOptimizer(defaults=optimizer, groups=groups))
    if spec.tables:
        tables = [table.to_json() for table in spec.tables]
        optimizer = pb.OptimizerSpec(with_tables=pb.WithTables(optimizer=optimizer, tables=tables))
    if spec.needs_history:
        optimizer = pb.OptimizerSpec(with_history=optimizer)
    return pb.ModelSpec(
        name=spec.name,
        tensors=[_tensor_to_proto(tensor) for tensor in spec.tensors],
        optimizer=optimizer,
        ranks=spec.ranks,
        reduction=int(spec.reduction),  # type: ignore[arg-type]
        non_finite=int(spec.non_finite),  # type: ignore[arg-type]
        block_bytes=spec.block_bytes,
        # Omit the default, so that an fp32 spec has the same bytes as it had before this field existed.
        log_codec=int(spec.log_codec) if spec.log_codec is not Codec.FP32 else 0,  # type: ignore[arg-type]
        # Omit the default mode for the same reason.
        mode=int(spec.mode) if spec.mode is not Mode.FIXED else 0,  # type: ignore[arg-type]
        min_workers=spec.min_workers if spec.mode is not Mode.FIXED else 0,
        grace_ms=spec.grace_ms,
        staleness=spec.staleness,
        history="" if spec.history is None else json.dumps(spec.history),
        internal=spec.internal,
        card=spec.card,
    )


class _Same:
    """A cache key that compares specs by identity. Comparing by value is as slow as building the message."""

    __slots__ = ("spec",)

    def __init__(self, spec: ModelSpec) -> None:
        self.spec = spec

    def __hash__(self) -> int:
        return id(self.spec)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and other.spec is self.spec


@lru_cache(maxsize=KNOWN_SPECS_MAX)
def _known(key: _Same) -> Any:
    return spec_to_proto(key.spec)


def shared_spec_proto(spec: ModelSpec) -> Any:
    """Return the cached message for a spec, which may have thousands of tensors.

    The caller must not modify the message. Protobuf copies it when it becomes part of another message.
    """
    return _known(_Same(spec))


def spec_from_proto(message: Any) -> ModelSpec:
    """Return the spec without validating it. Raise `Refusal` for unknown enum values.

    Omitted fields default to mean reduction, rejection of non-finite values, 1 MiB blocks and an fp32 log.
    """
    optimizer = message.optimizer.with_history if message.optimizer.HasField("with_history") else message.optimizer
    with_tables = optimizer.with_tables
    optimizer = with_tables.optimizer if optimizer.HasField("with_tables") else optimizer
    try:
        changes = history.from_json(message.history) if message.history else None
    except ValueError as error:
        raise invalid("history", "the record of a model's changes", str(error)) from None
    return ModelSpec(
        name=message.name,
        tensors=tuple(_tensor_from_proto(position, tensor) for position, tensor in enumerate(message.tensors)),
        optimizer=optimizer_from_proto(optimizer.grouped.defaults if optimizer.HasField("grouped") else optimizer),
        param_groups=tuple(map(optimizer_from_proto, optimizer.grouped.groups)),
        ranks=message.ranks,
        reduction=enum_value(Reduction, "reduction", message.reduction or Reduction.MEAN),
        non_finite=enum_value(NonFinite, "non_finite", message.non_finite or NonFinite.REJECT),
        block_bytes=message.block_bytes or BLOCK_BYTES_DEFAULT,
        log_codec=enum_value(Codec, "log_codec", message.log_codec or Codec.FP32),
        mode=enum_value(Mode, "mode", message.mode or Mode.FIXED),
        min_workers=message.min_workers or 1,
        grace_ms=message.grace_ms,
        staleness=message.staleness,
        tables=tuple(map(_table_from_json, with_tables.tables)),
        history=changes,
        internal=message.internal if message.HasField("internal") else None,
        card=message.card,
    )


def valid_spec_from_proto(message: Any) -> ModelSpec:
    """Return the validated spec, or raise a `Refusal` (INVALID_ARGUMENT) that lists its problems."""
    spec = spec_from_proto(message)
    refuse_problems(spec.validate())
    return spec


def view_to_proto(view: RankView) -> Any:
    return build(pb.View, view)


def view_from_proto(message: Any) -> RankView:
    return read(RankView, message)
