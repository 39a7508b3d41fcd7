"""Defines `Spec`, which describes a model without naming it, and the training modes.

    spec = paramserver.Spec({"w": (64, 10), "b": (10,)}, paramserver.adam(1e-3), ranks=2)
    model = client.model("mine", spec, rank=0, initial=zeros)

A `Spec` is validated when it is created, and can be used for any number of models. Specs compare by value.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

from paramserver.common.errors import Problem, shown
from paramserver.common.listing import listed
from paramserver.common.names import name_problems
from paramserver.errors import InvalidArgument
from paramserver.model.spec import (
    BLOCK_BYTES_DEFAULT,
    BLOCK_BYTES_MIN,
    BLOCK_TENSORS_MAX,
    GRACE_MS_MAX,
    RANKS_DEFAULT,
    STALENESS_MAX,
    ModelSpec,
    NonFinite,
    Reduction,
    TensorSpec,
    codec_named,
    gradient_codec_named,
    usual_block_bytes,
)
from paramserver.model.spec import Mode as Kind
from paramserver.numerics.optimizers import EXPECTED, OptimizerSpec
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import BLOCK_BYTES_MAX, RANKS_MAX, Codec, GradientCodec
from paramserver.worker.types.param_groups import ParamGroups, grouped

Shapes: TypeAlias = "Mapping[str, Sequence[int] | Any] | Sequence[TensorSpec]"
"""A mapping from names to shapes or arrays, in the model's order, or a sequence of `TensorSpec` objects."""

USUAL_GRACE_MS = 1000
"""The grace period that a model stores if `rounds()` names none.

Waiting for live members is a request of each member, and not a part of the model. A stored run therefore opens with
either setting, and on servers of any release.
"""


@dataclass(frozen=True, slots=True)
class Bsp:
    """The bulk-synchronous training mode, as returned by `bsp()`.

    Attributes:
        elastic: Whether workers may join and leave.
        min_workers: In elastic training, the minimum number of claimed ranks for a step.
    """

    elastic: bool = False
    min_workers: int = 1

    def __str__(self) -> str:
        return f"bsp(elastic=True, min_workers={self.min_workers})" if self.elastic else "bsp()"


def bsp(*, elastic: bool = False, min_workers: int = 1) -> Bsp:
    """Return the bulk-synchronous training mode, which is the default.

    Each step applies the gradients of all ranks exactly once, and all ranks continue from the same weights.

    Args:
        elastic: Let workers join and leave. A step then waits only for claimed ranks, and averages over those that
            contributed. A worker that closes the model is left out immediately. A worker that crashes is left out when
            its lease expires. If False, every step waits for all ranks, so worker failures do not change the result.
        min_workers: In elastic training, pause while fewer ranks are claimed.

    Raises:
        InvalidArgument: A value is out of range, or `min_workers` is given without `elastic`.
    """
    if not isinstance(elastic, bool):
        raise InvalidArgument(f"elastic {elastic!r}", "expected True or False")
    check_min_workers(min_workers)
    if min_workers > 1 and not elastic:
        raise InvalidArgument(f"min_workers {min_workers} without elastic", "every step waits for all ranks")
    return Bsp(elastic, min_workers)


@dataclass(frozen=True, slots=True)
class Rounds:
    """The training mode for DiLoCo and local SGD, as returned by `rounds()`.

    Attributes:
        min_workers: The minimum number of members in a round.
        grace_ms: Milliseconds that a round waits for stragglers once `min_workers` are ready, or None if it waits
            for all live members.
    """

    min_workers: int = 1
    grace_ms: int | None = None

    def __str__(self) -> str:
        grace = "" if self.grace_ms is None else f", grace={self.grace_ms / 1000:g}"
        return f"rounds(min_workers={self.min_workers}{grace})"


def rounds(*, min_workers: int = 1, grace: float | None = None) -> Rounds:
    """Return the training mode for DiLoCo and local SGD.

    Members `join()`, take local steps, and `contribute()` the change of their weights as a pseudo-gradient. The servers
    apply the weighted mean of each round. Members may join and leave at any time.

    Args:
        min_workers: The minimum number of members in a round.
        grace: Seconds that a round waits for stragglers once `min_workers` are ready. Later contributions do not count.
            By default, a round waits for every member whose lease is alive, for at most 20 s plus the time that the
            slowest member's local steps took in earlier rounds.

    Raises:
        InvalidArgument: A value is out of range.
    """
    check_min_workers(min_workers)
    if grace is None:
        return Rounds(min_workers)
    if isinstance(grace, bool) or not isinstance(grace, int | float) or not 0 <= grace * 1000 <= GRACE_MS_MAX:
        raise InvalidArgument(f"grace {grace!r}", f"expected 0 to {GRACE_MS_MAX // 1000} seconds")
    return Rounds(min_workers, round(grace * 1000))


@dataclass(frozen=True, slots=True)
class Asynchronous:
    """A training mode that applies each push separately, as returned by `asp()` and `ssp()`.

    Attributes:
        staleness: How many steps a rank may be ahead of the slowest rank, or None for no limit.
    """

    staleness: int | None = None

    def __str__(self) -> str:
        return "asp()" if self.staleness is None else f"ssp(staleness={self.staleness})"


def asp() -> Asynchronous:
    """Return the asynchronous parallel (ASP) training mode, in which no rank waits for another.

    Each push is one optimizer step with that rank's gradient alone, and is applied exactly once. Each rank counts its
    own steps, and workers may join and leave at any time. Results depend on timing, so runs are not bit-identical.
    This function raises nothing.
    """
    return Asynchronous()


def ssp(staleness: int = 3) -> Asynchronous:
    """Return the stale synchronous parallel (SSP) training mode: `asp()` with a limit on how far ranks drift apart.

    The weights for a rank's step `c` contain the first `c - staleness` steps of every rank. A rank that gets further
    ahead waits for the slowest rank, even if the slowest rank has not started or has stopped.

    Args:
        staleness: How many steps a rank may be ahead of the slowest rank.

    Raises:
        InvalidArgument: `staleness` is not an integer from 0 to 1,000,000.
    """
    if isinstance(staleness, bool) or not isinstance(staleness, int) or not 0 <= staleness <= STALENESS_MAX:
        raise InvalidArgument(
            f"staleness {staleness!r}", f"expected an integer from 0 to {STALENESS_MAX}; for no limit, use asp()"
        )
    return Asynchronous(staleness)


Mode: TypeAlias = Bsp | Rounds | Asynchronous


def check_min_workers(value: object) -> None:
    """Raise InvalidArgument unless `value` is a valid number of workers."""
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= RANKS_MAX:
        raise InvalidArgument(f"min_workers {value!r}", f"expected 1 to {RANKS_MAX}")


class Spec:
    """An immutable description of a model: its tensors, optimizer, ranks and policies.

    Examples:
        ```python
        spec = paramserver.Spec({"w": (64, 10), "b": (10,)}, paramserver.adam(1e-3), ranks=2)
        model = client.model("mine", spec, rank=0, initial=initial)
        ```
    """

    __slots__ = ("_any_blocks", "_has_grace", "_model")

    def __init__(
        self,
        tensors: Shapes,
        optimizer: OptimizerSpec,
        *,
        ranks: int | None = None,
        mode: Mode | None = None,
        reduction: Reduction = Reduction.MEAN,
        non_finite: NonFinite = NonFinite.REJECT,
        block_bytes: int | None = None,
        log_codec: str | Codec = "fp32",
        param_groups: ParamGroups | None = None,
        buffers: Collection[str] | None = None,
        tables: Mapping[str, TableSpec] | None = None,
    ) -> None:
        """Create a spec.

        Args:
            tensors: A mapping from names to shapes, or to arrays of those shapes. Dimensions must be at least 1, and
                `()` is a scalar. Tensors are stored and sent as float32, in this order.
            optimizer: The optimizer that the servers run, such as `paramserver.sgd(0.1)`.
            ranks: The number of workers, from 1 to 1,024. The default is 1. With `bsp(elastic=True)`, `rounds()` or
                `asp()`, it is the maximum number of workers, and the default is 64.
            mode: `bsp()` (the default), `bsp(elastic=True)`, `asp()`, `ssp()` or `rounds()`.
            reduction: Whether the ranks' gradients are averaged (`"mean"`) or summed (`"sum"`). ASP and SSP apply each
                gradient alone.
            non_finite: The policy for gradients that contain NaN or infinity, or its name, such as `"skip"`.
            block_bytes: The block size, a multiple of 4,096 up to 2 MiB. By default, a model that already exists keeps
                its block size, and a new model uses 256 KiB to 2 MiB, depending on its size.
            log_codec: The encoding of the summed gradient in the Raft log: `"fp32"`, `"bf16"` or `"fp16"`.
            param_groups: As in PyTorch, such as `[{"params": ["b"], "weight_decay": 0.0}]`. Tensors that are not listed
                go into an additional group, which comes last and uses the hyperparameters of `optimizer`.
            buffers: Names of tensors that a push replaces instead of training, such as batch normalization statistics.
                They are stored after all other tensors.
            tables: Sparse embedding tables by name, each made by [`table`][paramserver.table]. With tables, `tensors`
                may be empty.

        Raises:
            InvalidArgument: A field is invalid. The message lists each one with the expected and received value.
        """
        check_mode(mode)
        if not isinstance(optimizer, OptimizerSpec):
            raise InvalidArgument(f"optimizer {optimizer!r}", f"expected {EXPECTED}")
        reduction = Reduction.__members__.get(str(reduction).upper(), reduction)
        non_finite = NonFinite.__members__.get(str(non_finite).upper(), non_finite)
        log = codec_of("log_codec", log_codec)
        size = BLOCK_BYTES_DEFAULT if block_bytes is None else block_bytes
        if ranks is None:
            ranks = 1 if _mode_fields(mode)[0] in (Kind.FIXED, Kind.SSP) else RANKS_DEFAULT
        for field, value in (("ranks", ranks), ("block_bytes", size)):
            if isinstance(value, bool) or not isinstance(value, int):
                raise InvalidArgument(f"{field} {value!r}", "expected a whole number")
        found, groups = _tensors(tensors), tuple[OptimizerSpec, ...]()
        if param_groups is not None or buffers:
            found, groups = grouped(found, optimizer, () if param_groups is None else param_groups, buffers or ())
        model = ModelSpec(
            "unnamed", found, optimizer, ranks, reduction, non_finite, size, log, *_mode_fields(mode), groups
        )
        if isinstance(mode, Asynchronous):
            model = replace(model, staleness=mode.staleness or 0)
        model = replace(model, tables=_tables(tables))
        if block_bytes is None:
            model = _with_usual_blocks(model)
        if problems := model.validate():
            raise InvalidArgument(listed(_named(problem, model) for problem in problems))
        self._any_blocks = block_bytes is None
        self._has_grace = isinstance(mode, Rounds) and mode.grace_ms is not None
        self._model = model

    @classmethod
    def of(cls, model: ModelSpec) -> Spec:
        """Return the spec of an existing model, to create another like it.

        Args:
            model: The value of `Model.spec`.

        Raises:
            InvalidArgument: The model's spec is invalid.
        """
        return cls(
            model.tensors,
            model.optimizer,
            ranks=model.ranks,
            mode=mode_of(model),
            reduction=model.reduction,
            non_finite=model.non_finite,
            block_bytes=model.block_bytes,
            log_codec=model.log_codec,
            param_groups=model.param_groups or None,
            tables={table.name: table for table in model.tables},
        )

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """The name and shape of each tensor, in the model's order."""
        return self._model.tensors

    @property
    def tables(self) -> tuple[TableSpec, ...]:
        """The model's embedding tables, each with its name."""
        return self._model.tables

    @property
    def optimizer(self) -> OptimizerSpec:
        """The optimizer that the servers run."""
        return self._model.optimizer

    @property
    def ranks(self) -> int:
        """How many workers push each step."""
        return self._model.ranks

    @property
    def parameters(self) -> int:
        """The total number of elements in all tensors. Each takes 4 bytes."""
        return self._model.parameters

    @property
    def any_blocks(self) -> bool:
        """Whether `block_bytes` was omitted, so that the spec matches an existing model with any block size."""
        return self._any_blocks

    def named(self, name: str) -> ModelSpec:
        """Return the complete spec of a model called `name`.

        Raises:
            InvalidArgument: The name is invalid.
        """
        check_name("name", name)
        return replace(self._model, name=name)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Spec) and (self._any_blocks, self._model) == (other._any_blocks, other._model)

    def __hash__(self) -> int:
        return hash((self._any_blocks, self._model))

    def __repr__(self) -> str:
        return f"Spec({len(self.tensors)} tensors, {self.parameters} parameters, {self.optimizer}, ranks={self.ranks})"


def _with_usual_blocks(model: ModelSpec) -> ModelSpec:
    """Return the spec with the default block size.

    With parameter groups, the size is halved until no block contains more than `BLOCK_TENSORS_MAX` tensors.
    """
    try:
        usual = usual_block_bytes(model.parameters, grouped=bool(model.param_groups))
        model = replace(model, block_bytes=BLOCK_BYTES_MAX if model.tables else usual)
    except TypeError:
        return model  # A shape is not numeric. Validation reports that later.
    while model.param_groups and model.block_bytes > BLOCK_BYTES_MIN and model.block_tensors() > BLOCK_TENSORS_MAX:
        model = replace(model, block_bytes=model.block_bytes // 2)
    return model


def check_name(field: str, name: object) -> None:
    """Raise InvalidArgument unless `name` is a valid name for a model or tensor."""
    if not isinstance(name, str):
        raise InvalidArgument(f"{field} {name!r}", "expected a string")
    if problems := list(name_problems(field, name)):
        raise InvalidArgument(listed(problems))


def check_trained(model: ModelSpec) -> None:
    """Raise InvalidArgument if `model` is only a placeholder for published weights, and so cannot be trained."""
    if model.mode is Kind.PUBLISHED:
        raise InvalidArgument(
            f"{model.name!r} names published weights, not a trainable model",
            "a Subscriber reads them; paramserver weights mirror and paramserver backup create write them to files",
        )


def has_grace(spec: Spec | None) -> bool:
    """Return whether the caller has chosen a grace period for the rounds."""
    return getattr(spec, "_has_grace", False)  # A pickled spec of an earlier release lacks the attribute.


def check_mode(mode: object) -> None:
    """Raise InvalidArgument unless `mode` is a training mode or None."""
    if mode is not None and not isinstance(mode, Mode):
        raise InvalidArgument(f"mode {mode!r}", "expected paramserver.bsp(), asp(), ssp() or rounds()")


def _mode_fields(mode: Mode | None) -> tuple[Kind, int, int]:
    """Return the `mode`, `min_workers` and `grace_ms` fields of a `ModelSpec`."""
    if isinstance(mode, Asynchronous):
        return Kind.ASP if mode.staleness is None else Kind.SSP, 1, 0
    if isinstance(mode, Rounds):
        return Kind.ROUNDS, mode.min_workers, USUAL_GRACE_MS if mode.grace_ms is None else mode.grace_ms
    return (Kind.ELASTIC, mode.min_workers, 0) if mode is not None and mode.elastic else (Kind.FIXED, 1, 0)


def mode_of(model: ModelSpec) -> Mode:
    """Return the training mode of an existing model."""
    if model.mode.asynchronous:
        return Asynchronous(model.staleness if model.mode is Kind.SSP else None)
    if model.mode is Kind.ROUNDS:
        return Rounds(model.min_workers, None if model.grace_ms == USUAL_GRACE_MS else model.grace_ms)
    return Bsp(model.mode is Kind.ELASTIC, model.min_workers)


def codec_of(field: str, value: str | Codec) -> Codec:
    """Return the named codec. Raises InvalidArgument, which lists the valid names."""
    try:
        return codec_named(value, field)
    except ValueError as error:
        cause, _, hint = str(error).partition(": ")
        raise InvalidArgument(cause, hint) from None


def gradient_codec_of(field: str, value: str | Codec | GradientCodec) -> Codec | GradientCodec:
    """Return the named gradient codec, which may be lossy. Raises InvalidArgument, which lists the valid names."""
    try:
        return gradient_codec_named(value, field)
    except ValueError as error:
        cause, _, hint = str(error).partition(": ")
        raise InvalidArgument(cause, hint) from None


def _named(problem: Problem, model: ModelSpec) -> Problem:
    """Return the problem with the tensor's position replaced by its name."""
    found = re.fullmatch(r"tensors\[(\d+)\]\.(\w+)", problem.field)
    if not found:
        return problem
    name = shown(repr(model.tensors[int(found[1])].name))
    return replace(problem, field=f"tensor {name}: {found[2]}")


def _tensors(tensors: Shapes) -> tuple[TensorSpec, ...]:
    if isinstance(tensors, Mapping):
        return tuple(TensorSpec(_name(name), _shape(name, like)) for name, like in tensors.items())
    if hasattr(tensors, "shape") or not isinstance(tensors, Iterable):
        raise unnamed_arrays("tensors", tensors)
    found = tuple(tensors)
    for one in found:
        if hasattr(one, "shape") and not isinstance(one, TensorSpec):
            raise unnamed_arrays("tensors", tensors)
        if not isinstance(one, TensorSpec):
            raise InvalidArgument(f"tensors: {one!r}", "expected a mapping of name to shape, or TensorSpecs")
        _name(one.name)
    return found


def unnamed_arrays(field: str, value: object) -> InvalidArgument:
    """Return the error for a list, a single array or another value in place of a mapping from names to arrays."""
    return InvalidArgument(
        f"{field}: {type(value).__name__}",
        "expected a mapping of tensor names to arrays, so name each array, as in {'w': w, 'b': b}",
    )


def _tables(tables: Mapping[str, TableSpec] | None) -> tuple[TableSpec, ...]:
    if tables is not None and not isinstance(tables, Mapping):
        raise InvalidArgument(f"tables: {type(tables).__name__}", "expected a mapping of names to paramserver.table()")
    for name, table in (tables or {}).items():
        check_name("table name", name)
        if not isinstance(table, TableSpec):
            raise InvalidArgument(
                f"table {name!r}: {type(table).__name__}", "expected the result of paramserver.table()"
            )
    return tuple(
        # In a new model, no member is behind the others, even if its spec comes from a changed model.
        replace(table.named(name), members=tuple(one._replace(behind=0) for one in table.members))
        for name, table in (tables or {}).items()
    )


def check_no_tables(model: ModelSpec, feature: str) -> None:
    """Raise InvalidArgument if the model has tables, because `feature` does not support them."""
    if model.tables:
        names = listed((repr(table.name) for table in model.tables), ", ")
        raise InvalidArgument(f"model {model.name!r} has tables ({names}), and {feature} does not support tables")


def _name(name: object) -> str:
    if not isinstance(name, str):
        raise InvalidArgument(f"tensor {name!r}", "expected a string as its name")
    return name


def _shape(name: str, like: Any) -> tuple[int, ...]:
    shape: Any = () if isinstance(like, float) else getattr(like, "shape", like)
    try:
        return tuple(size if type(size) is int else size.__index__() for size in shape)
    except TypeError, AttributeError:
        raise InvalidArgument(
            f"tensor {name!r}: shape {shape!r}", "expected a tuple of whole numbers, such as (64, 10), or an array"
        ) from None
