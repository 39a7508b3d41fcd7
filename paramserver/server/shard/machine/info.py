"""Describes a shard: its model, its blocks, and the ranks that contribute to a step. The description is immutable."""

from __future__ import annotations

from dataclasses import field, replace
from itertools import accumulate

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.model import clocks
from paramserver.model.layout import Layout
from paramserver.model.plan import scales_groups
from paramserver.model.spec import Mode, NonFinite, Reduction
from paramserver.numerics.codecs import Codec
from paramserver.server.shard.machine.commands import (
    CheckpointOrigin,
    CreateShard,
)
from paramserver.server.shard.machine.masks import as_logged
from paramserver.server.shard.machine.step_state import NO_STEPS, RateFrom, StepState
from paramserver.wire.block_runs import describe, shard_blocks
from paramserver.wire.protos import RankView


@dataclass(frozen=True, slots=True)
class ShardInfo:
    """A shard's metadata. `open_epoch` is None while the shard still accepts initial values."""

    create: CreateShard
    layout: Layout
    view: RankView
    open_epoch: int | None = None
    steps: StepState = NO_STEPS
    elements: tuple[int, ...] = field(default=(), compare=False, repr=False)
    """The number of elements of each block, by index. The rows of tables have none."""
    starts: tuple[int, ...] = field(default=(), compare=False, repr=False)
    """The number of elements before each index, and then their total."""
    members: tuple[int, ...] = field(init=False)
    """The ranks that contribute to a step, in ascending order (E1 elastic-ranks)."""
    contributors: int = field(init=False)
    """`members` as a bit mask."""
    logged_contributors: int = field(init=False)
    """The part of `contributors` that the header of an update preserves."""
    enough: bool = field(init=False)
    """Whether the view has at least `min_workers` members."""
    count: int = field(init=False)
    """The divisor of a mean: the number of members, or the sum of their weights if the model trains in rounds."""
    divisor: int = field(init=False)
    """The number by which a sum is divided before the optimizer uses it."""
    numbers: range = field(init=False)
    """The block numbers of the shard's dense blocks, which excludes tables."""
    size: int = field(init=False)
    """The number of blocks in this shard. The rows of tables count as one block."""
    is_open: bool = field(init=False)

    def __post_init__(self) -> None:
        spec, epochs = self.create.spec, self.view.lease_epochs
        members = tuple(rank for rank, epoch in enumerate(epochs) if epoch)
        if spec.mode is Mode.FIXED:
            members = tuple(range(spec.ranks))
        create = self.create
        object.__setattr__(self, "numbers", shard_blocks(create.first_block, create.blocks, create.stride))
        object.__setattr__(self, "members", members)
        object.__setattr__(self, "contributors", sum(1 << rank for rank in members))
        object.__setattr__(self, "count", 1 if spec.mode.asynchronous else sum(map(self.weight_of, members)))
        object.__setattr__(self, "logged_contributors", as_logged(self.contributors))
        object.__setattr__(self, "enough", len(members) >= spec.min_workers)
        object.__setattr__(self, "divisor", self.count if spec.reduction is Reduction.MEAN else 1)
        object.__setattr__(self, "size", create.blocks + bool(create.parts))
        object.__setattr__(self, "is_open", self.open_epoch is not None)

    def weight_of(self, rank: int) -> int:
        return self.view.weights[rank] if self.view.weights else 1

    def is_of(self, step: int) -> bool:
        """Return whether the view is valid for `step`.

        If the model trains in rounds, each view is valid for only one step (E2 roster-first).
        """
        return self.create.spec.mode is not Mode.ROUNDS or (self.view.first_step == step and bool(self.view.weights))

    @property
    def first_version(self) -> int:
        """The version of the shard's blocks before any update."""
        return self.create.loaded.step if self.create.loaded is not None else 0

    def codec_of(self, block: int, codec: Codec) -> Codec:
        """Return the codec to use for a block when `codec` is requested. Untrained buffers always use fp32."""
        return codec if block < self.layout.trained_blocks else Codec.FP32

    def stages(self, block: int) -> bool:
        """Return whether the leader logs the block's gradient sum early, or "stages" it (see `leader/staging.py`).

        Ranks can ask the leader to wait for their permission before it applies a step. Staging logs the sum during that
        wait.

        Only striped models, whose shards hold every n-th block, use staging. Older servers do not support staging, but
        they cannot store striped models either, so they never receive a staged sum.
        """
        return bool(self.create.stride) and block < self.layout.trained_blocks

    def must_be_finite(self, block: int) -> bool:
        return self.create.spec.non_finite is not NonFinite.ALLOW and not self.layout.holds_buffers(block)

    @property
    def needs_all_plans(self) -> bool:
        """Whether the shard depends on `features.ALL_PLANS`."""
        return self.create.has_plans or (bool(self.steps.rates) and scales_groups(self.create.spec))

    def may_have_overflowed(self, part: int, scalars: tuple[float, ...]) -> bool:
        """Return whether this part of a block's initial values is a checkpoint's result of training."""
        loaded = self.create.loaded
        return loaded is not None and bool(loaded.step or part or any(clocks.in_scalars(self.create.spec, scalars)))

    def index_of(self, block: int) -> int | None:
        """Return a block's index in this shard, or None if another group stores the block."""
        if block in self.numbers:
            return self.numbers.index(block)
        return self.create.blocks if self.create.parts and block == self.layout.blocks + self.create.part else None

    def block_at(self, index: int) -> int:
        """Return the number of the block at `index`. If the model has tables, the last index stands for their rows."""
        create = self.create
        return self.numbers[index] if index < create.blocks else self.layout.blocks + create.part

    @property
    def fits(self) -> bool:
        """Whether the shard is not empty and all its blocks exist in the model."""
        create = self.create
        parts_fit = create.part < create.parts if create.spec.tables else not create.parts
        last = self.numbers[-1] if self.numbers else create.first_block - 1
        return self.size > 0 and parts_fit and last < self.layout.blocks

    def not_here(self, field: str, block: int) -> Refusal:
        """Build the error for a request that names a block of another group."""
        return invalid(field, f"{describe(self.numbers)} in this group", block, reason=Reason.NOT_FOUND)


def first_info(create: CreateShard) -> ShardInfo:
    """Return the info of a new shard. Its view has number 0 and no workers."""
    view = RankView(0, 0, (0,) * create.spec.ranks)
    info = ShardInfo(create, Layout(create.spec), view, steps=_first_steps(create.loaded))
    if not info.fits:
        return info
    elements = tuple(info.layout.block_elements(info.block_at(index)) for index in range(info.size))
    return replace(info, elements=elements, starts=tuple(accumulate(elements, initial=0)))


def _first_steps(loaded: CheckpointOrigin | None) -> StepState:
    if loaded is None:
        return NO_STEPS
    rates = tuple(RateFrom(step, rate) for step, rate in loaded.rates)
    return StepState(rate_number=len(rates), rates=rates)
