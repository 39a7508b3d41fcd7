"""Defines `ModelSpec`, the immutable description of a model's tensors, optimizer, ranks and policies.

The limits on those fields are also defined here. If `validate()` finds no problem, other modules can use the spec
without checking its fields again.

Numbers that are sent as float32 are rounded to float32 on construction, so a spec is unchanged by encoding and
decoding. The optimizers are in `paramserver/numerics/optimizers/`, and the protobuf conversion is in
`paramserver/wire/protos.py`.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import TYPE_CHECKING

from paramserver.common.errors import Problem, shown
from paramserver.common.listing import either
from paramserver.common.names import NAME_CHARACTERS_MAX, name_problems
from paramserver.numerics.optimizers.sgd import Sgd
from paramserver.numerics.types import BLOCK_BYTES_MAX, RANKS_MAX, Codec, GradientCodec, float32

if TYPE_CHECKING:
    from paramserver.model.history import History
    from paramserver.numerics.optimizers.interface import OptimizerSpec
    from paramserver.numerics.tables.spec import TableSpec

DIMENSIONS_MAX = 32
TENSORS_MAX = 65_536
"""The maximum number of tensors per model."""
PARAMETERS_MAX = 2**36
"""The maximum number of parameters per model, which is 256 GiB of fp32."""
BLOCKS_MAX = 262_144
"""The maximum number of blocks per model, which is 256 GiB with blocks of 1 MiB."""
RANKS_DEFAULT = 64
"""The default number of ranks when workers may join and leave.

Servers of earlier releases support at most this many ranks.
"""
PARAM_GROUPS_MAX = 1024
"""The maximum number of parameter groups per model. Every pushed block carries the hyperparameters of all groups."""
BLOCK_TENSORS_MAX = 1024
"""The maximum number of tensors per block in a model with parameter groups. A block stores an update count for each."""
TABLES_MAX = 256
"""The maximum number of embedding tables per model."""
CARD_CHARACTERS_MAX = 256 << 10
"""The maximum length of a model's card, which every description of the model includes."""
WEIGHT_MAX = 1 << 24
"""The maximum weight of a worker in a round's weighted mean. Every integer up to this value is exact in float32."""
STEP_MAX = 2**62
"""The upper limit of step, version, view and epoch numbers. The sum of two such numbers never overflows."""
STALENESS_MAX = 1_000_000
GRACE_MS_MAX = 24 * 3_600_000
BLOCK_BYTES_DEFAULT = 1 << 20
BLOCK_BYTES_MIN = 4096
BLOCK_BYTES_MULTIPLE = 4096
BLOCKS_TO_SPREAD = 32
"""The target number of blocks per model. A block is a fixed-size slice of the weights, and is sent and replicated as a
unit.

Each block has a fixed CPU cost, which favors large blocks. But blocks are sent, summed and replicated as a pipeline,
and too few blocks leave the network idle. The default block size is therefore the largest size that still gives this
many blocks.
"""
SPREAD_BLOCK_BYTES_MIN = 256 << 10
SMALL_MODEL_BYTES = 8 << 20
"""Models below this size use large blocks, because fixed per-block costs dominate their step time.

These costs are highest in a model with parameter groups.
"""


def usual_block_bytes(parameters: int, *, grouped: bool = False) -> int:
    """Return the default block size for a model with this many parameters.

    Each block has a fixed cost, but with few blocks, links are idle while the pipeline fills.

    A model with parameter groups (`grouped`) gets twice as many blocks. Its gradients usually arrive one layer at a
    time, and each layer should keep several servers busy.
    """
    if 4 * parameters < SMALL_MODEL_BYTES:
        return BLOCK_BYTES_MAX if grouped else BLOCK_BYTES_DEFAULT
    share = 4 * parameters // (BLOCKS_TO_SPREAD * (2 if grouped else 1))
    return min(BLOCK_BYTES_MAX, max(SPREAD_BLOCK_BYTES_MIN, 1 << share.bit_length() - 1))


class DType(IntEnum):
    FLOAT32 = 1


class Reduction(IntEnum):
    """Whether the gradients of the ranks are averaged or summed."""

    MEAN = 1
    """The sum of the contributions, divided by their number."""
    SUM = 2


class Mode(IntEnum):
    """The training mode, which decides which ranks contribute to a step."""

    FIXED = 1
    """Every rank contributes. A step waits for all ranks, even for those that no worker has claimed yet."""
    ELASTIC = 2
    """A rank contributes only while a worker holds it, so the number of contributors can change from step to step."""
    PUBLISHED = 3
    """The model is not trained. Rank 0 is a publisher, which replaces all weights atomically."""
    ROUNDS = 4
    """Each step is a round, as in DiLoCo: workers train locally, and those that are ready send weighted contributions.

    Before the contributions are sent, the metadata group (group 0) records which workers take part.
    """
    ASP = 50
    """Asynchronous training. Each push is a separate update, and no rank waits for another."""
    SSP = 51
    """Like ASP, but a rank waits when it is more than `staleness` steps ahead of the slowest rank."""

    @property
    def asynchronous(self) -> bool:
        return self is Mode.ASP or self is Mode.SSP


TABLE_MODES = frozenset({Mode.FIXED, Mode.ELASTIC, Mode.ASP, Mode.SSP})
"""The modes in which a model can have tables."""

CODEC_NAMES = {
    **{codec.name.lower(): codec for codec in Codec},
    "float32": Codec.FP32,
    "bfloat16": Codec.BF16,
    "float16": Codec.FP16,
}


GRADIENT_CODEC_NAMES = CODEC_NAMES | {codec.name.lower(): codec for codec in GradientCodec}


def codec_named(name: str | Codec, field: str = "codec") -> Codec:
    """Return the codec with this name. Raises ValueError, which lists the valid names."""
    found = CODEC_NAMES.get(name) if isinstance(name, str) else name
    if not isinstance(found, Codec):
        raise ValueError(f"{field} {name!r}: expected one of {', '.join(map(repr, CODEC_NAMES))}")
    return found


def gradient_codec_named(name: str | Codec | GradientCodec, field: str = "codec") -> Codec | GradientCodec:
    """Return the codec with this name, which may be a gradient-only codec.

    Raises ValueError, which lists the valid names.
    """
    found = GRADIENT_CODEC_NAMES.get(name) if isinstance(name, str) else name
    if not isinstance(found, Codec | GradientCodec):
        raise ValueError(f"{field} {name!r}: expected one of {', '.join(map(repr, GRADIENT_CODEC_NAMES))}")
    return found


class NonFinite(IntEnum):
    """The policy for a gradient that contains NaN or infinity, or is so large that it would overflow the optimizer.

    Attributes:
        REJECT: Raise an error.
        SKIP: Skip the step on all ranks.
        ALLOW: Apply the gradient.
    """

    REJECT = 1
    SKIP = 2
    ALLOW = 3


def rate_problems(field: str, value: float) -> list[Problem]:
    """Validate a requested learning rate, and return the problems found."""
    sound = math.isfinite(value) and value >= 0.0 and math.isfinite(float32(value))
    return [] if sound else [Problem(field, "a finite float32 >= 0", repr(value))]


def optimizer_fields(shown: str) -> dict[str, str | float | bool]:
    """Parse the text form of an optimizer, such as `Sgd(learning_rate=0.1, weight_decay=0)`, into its kind and
    parameters.

    A newer server may use a format that cannot be parsed. In that case the entire text is returned as the kind.
    """
    kind, bracket, rest = shown.partition("(")
    found: dict[str, str | float | bool] = {"kind": kind.lower()}
    try:
        for pair in rest.removesuffix(")").split(", ") if bracket else ():
            name, _, value = pair.partition("=")
            found[name] = value == "True" if value in ("True", "False") else float(value)
    except ValueError:
        return {"kind": shown}
    return found


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """The name and shape of a tensor. `()` is a scalar, and no dimension may be 0."""

    name: str
    shape: tuple[int, ...]
    dtype: DType = DType.FLOAT32
    group: int = 0
    """The index of the tensor's parameter group, if the model has parameter groups."""
    buffer: bool = False
    """Whether the tensor is a buffer. A buffer is not trained, and a push replaces its values."""
    aliases: tuple[str, ...] = ()
    """The other names of a tied tensor. Exported weights contain the tensor under these names too."""

    @property
    def elements(self) -> int:
        """The number of elements. Each takes 4 bytes."""
        return math.prod(self.shape)

    def validate(self, where: str) -> Iterator[Problem]:
        """Yield the invalid fields, with `where` as the prefix of their names. It never raises."""
        yield from name_problems(f"{where}.name", self.name)
        if self.dtype not in tuple(DType):
            yield Problem(f"{where}.dtype", "FLOAT32", str(self.dtype))
        if len(self.shape) > DIMENSIONS_MAX:
            yield Problem(f"{where}.shape", f"at most {DIMENSIONS_MAX} dimensions", f"{len(self.shape)} dimensions")
        elif any(not isinstance(size, int) or size < 1 for size in self.shape):
            yield Problem(f"{where}.shape", "dimensions >= 1", repr(self.shape))
        elif self.elements > PARAMETERS_MAX:
            yield Problem(f"{where}.shape", f"at most {PARAMETERS_MAX} elements", repr(self.shape))


@dataclass(frozen=True, slots=True)
class ModelSpec:
    """The description from which a model is created. The tensors are packed into one flat array in the given order."""

    name: str
    tensors: tuple[TensorSpec, ...]
    optimizer: OptimizerSpec
    ranks: int
    reduction: Reduction = Reduction.MEAN
    non_finite: NonFinite = NonFinite.REJECT
    block_bytes: int = BLOCK_BYTES_DEFAULT
    log_codec: Codec = Codec.FP32
    """The encoding of summed gradients in the replicated log.

    Every replica applies the decoded sum, so a lossy codec changes the resulting weights.
    """
    mode: Mode = Mode.FIXED
    min_workers: int = 1
    """In elastic training and in rounds, the minimum number of workers for a step."""
    grace_ms: int = 0
    """In rounds, how long a round waits for stragglers once `min_workers` workers are ready."""
    param_groups: tuple[OptimizerSpec, ...] = ()
    """The hyperparameters of each parameter group, which a push may override.

    If this is empty, `optimizer` is the only group. Such a model stores its optimizer's scalars in a shorter form
    (`grouped_update.py`), and accepts the same calls.
    """
    staleness: int = 0
    """In SSP mode, the number of steps by which a rank may be ahead of the slowest rank."""
    tables: tuple[TableSpec, ...] = field(default=(), kw_only=True)
    """The sparse embedding tables, which are updated in the model's steps. A model with tables may have no tensors."""
    history: History | None = field(default=None, kw_only=True, compare=False, repr=False)
    """The changes that the model has had, oldest first. It is None for a model that an older release created."""
    internal: bool | None = field(default=None, kw_only=True, compare=False, repr=False)
    """Whether a model named `OWNER.buffers` or `OWNER.N` belongs to `OWNER` (`ownership.py`). None is no record."""
    card: str = field(default="", kw_only=True, compare=False, repr=False)
    """JSON that states what the weights mean, such as the class names (M7 model-card). It is empty for most models."""

    @property
    def groups(self) -> tuple[OptimizerSpec, ...]:
        """The hyperparameters of each group, of which there is at least one."""
        return self.param_groups or (self.optimizer,)

    @property
    def has_own_groups(self) -> bool:
        """Whether the parameter groups state more than `optimizer` does."""
        return self.groups != (self.optimizer,)

    @property
    def has_rate_of_table(self) -> bool:
        """Whether the model consists of tables alone, and `optimizer` only holds the learning rate of one of them."""
        return not self.tensors and any(self.optimizer == Sgd(one.optimizer.learning_rate) for one in self.tables)

    def in_form_of(self, stored: ModelSpec) -> ModelSpec:
        """Return this spec with a single parameter group or with none, as `stored` has, if both mean the same."""
        needs_groups = self.has_own_groups or any(one.buffer or one.aliases for one in self.tensors)
        if needs_groups or self.mode is Mode.PUBLISHED:
            return self
        return replace(self, param_groups=self.groups if stored.param_groups else ())

    @property
    def cohorts(self) -> dict[str, int]:
        """For each tensor that a change added or reset, the number of the last such change, from 1.

        The tensors of a cohort share the optimizer's scalars, such as Adam's bias correction. The result is empty if
        the optimizer has none, or if parameter groups give each tensor its own.
        """
        entries = enumerate(self.history or (), 1) if self.optimizer.scalars and not self.param_groups else ()
        return {name: number for number, entry in entries for name in (*entry.added, *entry.reset)}

    @property
    def needs_history(self) -> bool:
        """Whether a release that ignores the history would train this model wrongly, or could repeat a change."""
        cohorts = self.cohorts
        return (
            any(one.name for entry in self.history or () for one in entry.changes)
            or any(one.behind for table in self.tables for one in table.members)
            or (bool(cohorts) and len({cohorts.get(one.name) for one in self.tensors}) > 1)
        )

    @property
    def parameters(self) -> int:
        return sum(tensor.elements for tensor in self.tensors)

    @property
    def shown_optimizer(self) -> str:
        """The optimizer for listings. In a model of tables alone, `optimizer` only holds the model's learning rate."""
        if self.tensors:
            return str(self.optimizer)
        if len(used := {table.optimizer for table in self.tables}) == 1:
            return str(used.pop())
        return f"per table: {', '.join(sorted({one.kind for one in used}))}"

    def validate(self) -> list[Problem]:
        """Return all problems of the spec, or an empty list if it is valid. Huge shapes cause no large allocations."""
        problems = list(name_problems("name", self.name))
        problems += self.optimizer.validate()
        if not 1 <= self.ranks <= RANKS_MAX:
            problems.append(Problem("ranks", f"1 to {RANKS_MAX}", str(self.ranks)))
        if self.reduction not in tuple(Reduction):
            problems.append(Problem("reduction", "MEAN or SUM", str(self.reduction)))
        if self.non_finite not in tuple(NonFinite):
            problems.append(Problem("non_finite", "REJECT, SKIP or ALLOW", str(self.non_finite)))
        if self.log_codec not in tuple(Codec):
            problems.append(Problem("log_codec", either(codec.name for codec in Codec), str(self.log_codec)))
        if self.mode not in tuple(Mode):
            problems.append(Problem("mode", either(mode.name for mode in Mode), str(self.mode)))
        most = 1 if self.mode in (Mode.FIXED, Mode.ASP, Mode.SSP) else max(1, self.ranks)
        if not 1 <= self.min_workers <= most:
            expected = f"1 to {most}, the ranks" if most > 1 else "1"
            problems.append(Problem("min_workers", expected, str(self.min_workers)))
        longest = GRACE_MS_MAX if self.mode is Mode.ROUNDS else 0
        if not 0 <= self.grace_ms <= longest:
            problems.append(Problem("grace_ms", f"0 to {longest}" if longest else "0", str(self.grace_ms)))
        stalest = STALENESS_MAX if self.mode is Mode.SSP else 0
        if not 0 <= self.staleness <= stalest:
            problems.append(Problem("staleness", f"0 to {stalest}" if stalest else "0", str(self.staleness)))
        sound_block = BLOCK_BYTES_MIN <= self.block_bytes <= BLOCK_BYTES_MAX
        if not sound_block or self.block_bytes % BLOCK_BYTES_MULTIPLE:
            expected = f"a multiple of {BLOCK_BYTES_MULTIPLE} from {BLOCK_BYTES_MIN} to {BLOCK_BYTES_MAX}"
            problems.append(Problem("block_bytes", expected, str(self.block_bytes)))
        problems += self._card_problems()
        problems += self._table_problems()
        tensor_problems = list(self._tensor_problems())
        if not tensor_problems and sound_block:
            tensor_problems += self._size_problems()
        return problems + (tensor_problems or list(self._group_problems()))

    def _card_problems(self) -> Iterator[Problem]:
        if len(self.card) > CARD_CHARACTERS_MAX:
            yield Problem("card", f"at most {CARD_CHARACTERS_MAX} characters", f"{len(self.card)} characters")

    def _table_problems(self) -> Iterator[Problem]:
        if len(self.tables) > TABLES_MAX:
            yield Problem("tables", f"at most {TABLES_MAX} tables", f"{len(self.tables)} tables")
            return
        if self.tables and self.mode in set(Mode) - TABLE_MODES:
            yield Problem("tables", f"mode {either(mode.name for mode in sorted(TABLE_MODES))}", Mode(self.mode).name)
        names = {tensor.name for tensor in self.tensors} if self.tables else set()
        for table in self.tables:
            where = f"tables[{shown(repr(table.name))}]"
            yield from table.validate(where)
            if table.name in names:
                yield Problem(f"{where}.name", "a name that no tensor or other table has", table.name)
            names.add(table.name)

    def _group_problems(self) -> Iterator[Problem]:
        groups = self.param_groups
        if len(groups) > PARAM_GROUPS_MAX:
            yield Problem("param_groups", f"at most {PARAM_GROUPS_MAX} groups", f"{len(groups)} groups")
            return
        # Buffers and tied tensors require a parameter group, so a model that trains in rounds may have a single group.
        # That group must equal `optimizer`, because contributions to a round carry no hyperparameters.
        only_for_buffers = self.mode is Mode.ROUNDS and groups == (self.optimizer,)
        if groups and self.mode not in (Mode.FIXED, Mode.ELASTIC, Mode.ASP, Mode.SSP) and not only_for_buffers:
            yield Problem("param_groups", "a model that is trained in steps", f"mode {Mode(self.mode).name}")
        for index, group in enumerate(groups):
            if type(group) is not type(self.optimizer):
                yield Problem(f"param_groups[{index}]", self.optimizer.kind, group.kind)
            for problem in group.validate():
                yield replace(problem, field=problem.field.replace("optimizer", f"param_groups[{index}]"))
        buffers = False
        for position, tensor in enumerate(self.tensors):
            where = f"tensors[{position}]"
            if not 0 <= tensor.group < max(1, len(groups)):
                yield Problem(f"{where}.group", f"one of {len(groups)} parameter groups", str(tensor.group))
            if (tensor.buffer or tensor.aliases) and not groups:
                yield Problem(f"{where}.buffer", "a model with parameter groups", "a buffer or aliases")
            if tensor.buffer != buffers and (buffers or not position):
                yield Problem(f"{where}.buffer", "at least one trained tensor, then the buffers", "another order")
            buffers = tensor.buffer
            for alias in tensor.aliases:
                yield from name_problems(f"{where}.aliases", alias)
        if groups and self.block_bytes >= BLOCK_BYTES_MIN and (most := self.block_tensors()) > BLOCK_TENSORS_MAX:
            expected = f"blocks small enough to hold at most {BLOCK_TENSORS_MAX} tensors"
            yield Problem("block_bytes", expected, f"{self.block_bytes}, with {most} tensors in one block")

    def block_tensors(self) -> int:
        """Return the largest number of tensors that share a block. This method never raises."""
        size = self.block_bytes // 4
        most = count = filled = 0
        buffers = False
        for tensor in self.tensors:
            if tensor.buffer != buffers:
                buffers, count, filled = tensor.buffer, 0, 0
            count, filled = count + 1, filled + tensor.elements
            most = max(most, count)
            if filled >= size:
                filled %= size
                count = int(filled > 0)
        return most

    def _tensor_problems(self) -> Iterator[Problem]:
        if not (self.tensors or self.tables) or len(self.tensors) > TENSORS_MAX:
            yield Problem("tensors", f"1 to {TENSORS_MAX} tensors", f"{len(self.tensors)} tensors")
            return
        seen: set[str] = set()
        for position, tensor in enumerate(self.tensors):
            if not _plain(tensor):
                yield from tensor.validate(f"tensors[{position}]")
            if tensor.name in seen:
                yield Problem(f"tensors[{position}].name", "a name of its own", tensor.name)
            seen.add(tensor.name)

    def _size_problems(self) -> Iterator[Problem]:
        if self.parameters > PARAMETERS_MAX:
            yield Problem("tensors", f"at most {PARAMETERS_MAX} parameters", f"{self.parameters} parameters")
        elif (blocks := -(-self.parameters * 4 // self.block_bytes)) > BLOCKS_MAX:
            yield Problem("block_bytes", f"at most {BLOCKS_MAX} blocks", f"{blocks} blocks")


_PLAIN_NAME = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9_.:-]{{0,{NAME_CHARACTERS_MAX - 1}}}")


def _plain(tensor: TensorSpec) -> bool:
    """Return True if a quick check shows that the tensor is valid. False is inconclusive, so run `validate` then.

    This is much faster than `validate`, which matters for a model with thousands of tensors.
    """
    shape = tensor.shape
    if tensor.dtype is not DType.FLOAT32 or len(shape) > DIMENSIONS_MAX or not _PLAIN_NAME.fullmatch(tensor.name):
        return False
    return all(type(size) is int and size > 0 for size in shape) and math.prod(shape) <= PARAMETERS_MAX
