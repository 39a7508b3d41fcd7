"""The replicated state of one shard: what it is made of, and what other threads may look at.

Owns blocks in memory. Only the apply thread writes. `Shard.info` and each item of `Shard.published` are immutable
values that are replaced as a whole, so any thread may read them at any time; the rest belongs to that thread.
Invariants: a block keeps its weights and those of the version before (S6 two-versions); a published weights buffer is
never written again, and is freed when its last holder drops it (R6 immutable-buffers); the last 8 digests of a block
are kept. Weights in other codecs are published too, but are no part of the state: replicas may differ in them. Must not
know: logs, streams.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import field, replace

import numpy as np

from paramserver.common.checksum import block_digest, crc32c
from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.model import clocks, grouped_update
from paramserver.model.layout import Layout
from paramserver.model.plan import decode_plan
from paramserver.model.spec import Mode, NonFinite, Reduction
from paramserver.numerics.codecs import Codec
from paramserver.numerics.norms import NO_NORM
from paramserver.numerics.optimizers.interface import Checksum, Update
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.shard.commands import CheckpointOrigin, CommandTarget, CreateShard, LoadRows, UpdateBlock
from paramserver.server.shard.copy_on_write import BorrowedBlock, CopyOnWriteCost, Lent
from paramserver.server.shard.encodings import Encodings
from paramserver.server.shard.errors import MalformedCommand
from paramserver.server.shard.rank_values import NO_VALUES, RankValues
from paramserver.server.shard.step_state import NO_STEPS, Pin, RateFrom, StepState
from paramserver.wire.block_runs import Runs, below, describe, runs_of, shard_blocks
from paramserver.wire.frames import NEXT_WEIGHTS_PART
from paramserver.wire.protos import RankView

DIGESTS_KEPT = 8
"""For each block."""


@dataclass(frozen=True, slots=True)
class ShardInfo:
    """What a shard is, apart from its numbers. `open_epoch` None: initial values may still come."""

    create: CreateShard
    layout: Layout
    view: RankView
    open_epoch: int | None = None
    steps: StepState = NO_STEPS
    members: tuple[int, ...] = field(init=False)
    """The ranks that contribute to a step, in ascending order (E1 elastic-ranks)."""
    contributors: int = field(init=False)
    """The same as a bit mask."""
    count: int = field(init=False)
    """What a mean over them is divided by: their number, or in rounds the sum of their weights."""
    numbers: range = field(init=False)
    """The numbers of the shard's dense blocks."""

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

    def weight_of(self, rank: int) -> int:
        return self.view.weights[rank] if self.view.weights else 1

    @property
    def enough(self) -> bool:
        """Whether there are as many contributors as a step takes at least."""
        return len(self.members) >= self.create.spec.min_workers

    def is_of(self, step: int) -> bool:
        """Whether the view is for this step: a roster is for one round (E2 roster-first)."""
        return self.create.spec.mode is not Mode.ROUNDS or (self.view.first_step == step and bool(self.view.weights))

    @property
    def is_open(self) -> bool:
        return self.open_epoch is not None

    @property
    def first_version(self) -> int:
        """The version of its blocks before any update."""
        return self.create.loaded.step if self.create.loaded is not None else 0

    def codec_of(self, block: int, codec: Codec) -> Codec:
        """The codec in which the block is sent or logged when `codec` is asked for. Buffers are never rounded."""
        return Codec.FP32 if self.layout.holds_buffers(block) else codec

    def stages(self, block: int) -> bool:
        """Whether a held sum of the block is logged before its release. Every server that can store a striped model
        supports that."""
        return bool(self.create.stride) and block < self.layout.trained_blocks

    def must_be_finite(self, block: int) -> bool:
        return self.create.spec.non_finite is not NonFinite.ALLOW and not self.layout.holds_buffers(block)

    @property
    def divisor(self) -> int:
        """What a sum is divided by before the optimizer uses it."""
        return self.count if self.create.spec.reduction is Reduction.MEAN else 1

    def index_of(self, block: int) -> int | None:
        """The index of a block in this shard; None when another group has it."""
        if block in self.numbers:
            return self.numbers.index(block)
        return self.create.blocks if self.create.parts and block == self.layout.blocks + self.create.part else None

    def block_at(self, index: int) -> int:
        """The number of the block at that index. The part of the tables, if there is one, comes last."""
        create = self.create
        return self.numbers[index] if index < create.blocks else self.layout.blocks + create.part

    @property
    def size(self) -> int:
        """The number of blocks in this shard, including the part of the tables."""
        return self.create.blocks + bool(self.create.parts)

    @property
    def fits(self) -> bool:
        """Whether the shard is not empty, and all that it names exists in the model."""
        create = self.create
        parts_fit = create.part < create.parts if create.spec.tables else not create.parts
        last = self.numbers[-1] if self.numbers else create.first_block - 1
        return self.size > 0 and parts_fit and last < self.layout.blocks

    def not_here(self, field: str, block: int) -> Refusal:
        """The error for a request that names a block of another group."""
        hint = "the model is striped, which clients of earlier releases do not support" if self.numbers.step > 1 else ""
        return invalid(field, f"{describe(self.numbers)} in this group", block, reason=Reason.NOT_FOUND, hint=hint)


@dataclass(frozen=True, slots=True)
class BlockVersion:
    """One block, readable by any thread. `weights` None: no initial values yet. `previous`: the weights of version -
    1."""

    version: int = 0
    weights: Flat | None = None
    crc: int = 0
    previous: Flat | None = None
    previous_crc: int = 0
    digests: tuple[tuple[int, bytes], ...] = ()
    encodings: Encodings | None = field(default=None, compare=False, repr=False)
    """`weights` in the codecs that were asked for; dropped with the version."""
    norm: float = NO_NORM
    """Of the step that made this version, for ranks that push it again. A copy of the block's first scalar."""
    clocks: tuple[int, ...] = ()
    """In asynchronous training: by rank, the pushes that this version contains. A copy of the block's last scalars."""

    def __post_init__(self) -> None:
        if self.encodings is None and self.weights is not None:
            object.__setattr__(self, "encodings", Encodings(self.weights, self.crc))

    def at(self, version: int) -> tuple[Flat, int] | None:
        """(weights, crc) of exactly that version; None if it is not kept."""
        if version == self.version and self.weights is not None:
            return self.weights, self.crc
        if version == self.version - 1 and self.previous is not None:
            return self.previous, self.previous_crc
        return None

    def encodings_at(self, version: int) -> Encodings | None:
        """Of exactly that version; None if it is not kept."""
        if version == self.version:
            return self.encodings
        kept = self.at(version)
        return None if kept is None else Encodings(*kept)

    def digest_of(self, version: int) -> bytes | None:
        return next((known for number, known in self.digests if number == version), None)


@dataclass(frozen=True, slots=True)
class ApplyOnlyState:
    """The part of a block that only the apply thread uses. The value is replaced; each update overwrites the slots,
    unless a snapshot has borrowed them."""

    slots: tuple[Flat, ...] = ()
    scalars: tuple[float, ...] = ()
    initial_epoch: int = 0
    parts: int = 0
    """Bit n: part n of the initial values has arrived."""


@dataclass(frozen=True, slots=True)
class PinnedBlock:
    """A block as it was at a pinned version: weights and slots are never written again. Any thread may read it."""

    version: int
    weights: Flat
    crc: int
    slots: tuple[Flat, ...] = ()
    scalars: tuple[float, ...] = ()

    @property
    def nbytes(self) -> int:
        return self.weights.nbytes * (1 + len(self.slots))


@dataclass(frozen=True, slots=True)
class Staged:
    """A sum that waits for `ApplyStaged`. `payload`: the bytes of its log entry, to which `command` refers."""

    command: UpdateBlock
    payload: memoryview


class Shard:
    """One model's blocks in this group."""

    __slots__ = ("_borrowed", "_optimizer", "info", "kept", "private", "published", "staged", "values", "wanted")

    def __init__(self, info: ShardInfo) -> None:
        self.info = info
        self.published: list[BlockVersion] = [BlockVersion(info.first_version) for _ in range(info.size)]
        self.private: list[ApplyOnlyState] = [ApplyOnlyState() for _ in range(info.size)]
        self.kept: list[PinnedBlock | None] = [None] * info.size
        """For each block the pinned version once the block has reached it, and until then the version before, in case
        that step is never finished. Any thread may read it."""
        self.staged: list[Staged | None] = [None] * info.size
        """For each block, the sum that its next update will apply, if it was logged early (S19 staged-sums)."""
        self._borrowed: list[BorrowedBlock] | None = None
        """What the snapshot being written has borrowed, for each block. Used on the apply thread only."""
        self.wanted: frozenset[Codec] = frozenset()
        """Codecs in which ranks wait for the next version, so that apply encodes it while it is in the CPU's cache. The
        host's thread replaces the set; it has no influence on the state."""
        self.values: RankValues = NO_VALUES
        """Replaced as a whole, so any thread may read it. Only the shard with the model's first block has any."""
        self._optimizer = info.create.spec.optimizer

    @property
    def lowest_version(self) -> int:
        return min(block.version for block in self.published)

    @property
    def highest_version(self) -> int:
        return max(block.version for block in self.published)

    def ahead(self) -> Runs:
        """Blocks that are not at the lowest version."""
        lowest, number = self.lowest_version, self.info.block_at
        return runs_of(number(index) for index, block in enumerate(self.published) if block.version > lowest)

    @property
    def slots(self) -> int:
        """How many fp32 arrays a block has beside its weights."""
        return len(self._optimizer.slots)

    @property
    def extended(self) -> bool:
        """Whether only servers that support parameter groups can hold this shard."""
        return bool(self.info.create.spec.param_groups) or self.values != NO_VALUES

    def slots_of(self, index: int) -> int:
        return 0 if self.info.layout.holds_buffers(self.info.block_at(index)) else self.slots

    def norm_in(self, scalars: tuple[float, ...]) -> float:
        return scalars[0] if self.info.create.spec.param_groups else NO_NORM

    def clocks_in(self, scalars: tuple[float, ...]) -> clocks.Clocks:
        return clocks.in_scalars(self.info.create.spec, scalars)

    def elements(self, index: int) -> int:
        return self.info.layout.block_elements(self.info.block_at(index))

    def part_problem(self, block: int, part: int, scalars: tuple[float, ...], *, loaded: bool) -> str:
        """Why this shard refuses such initial values; empty when it accepts them."""
        wanted = self.info.create.loaded is not None
        if loaded is not wanted:
            return "they are of a checkpoint" if loaded else "its values come from a checkpoint"
        numbers = len(grouped_update.first_scalars(self.info.layout, block)) if wanted and part == 0 else 0
        slots = 0 if self.info.layout.holds_buffers(block) else self.slots
        parts = (*range(1 + slots), NEXT_WEIGHTS_PART) if wanted else (0,)
        if part not in parts or len(scalars) != numbers:
            return f"part {part} with {len(scalars)} numbers"
        spec = self.info.create.spec
        if spec.mode.asynchronous and (part == NEXT_WEIGHTS_PART or not clocks.are_valid(scalars[-spec.ranks :])):
            return "an unfinished step or invalid clocks of an asynchronous model"
        if scalars and self.info.create.spec.param_groups and not grouped_update.are_valid(scalars):
            return "numbers that are not a norm and counts of updates"
        return ""

    def whole(self, index: int, epoch: int) -> bool:
        """Whether all parts of the block's initial values have arrived under that epoch."""
        wanted = (1 << 1 + self.slots_of(index)) - 1 if self.info.create.loaded is not None else 1
        private = self.private[index]
        return self.published[index].weights is not None and (private.initial_epoch, private.parts) == (epoch, wanted)

    def fill(self, index: int, part: int, values: Flat, epoch: int) -> bool:
        """Store the optimizer's array of that number. False if the block's weights, which come first, are not of that
        epoch."""
        private = self.private[index]
        if private.initial_epoch != epoch or not private.parts & 1:
            return False
        slot = values.astype(FLOAT)
        self._release(index, (private.slots[part - 1],))
        slots = (*private.slots[: part - 1], slot, *private.slots[part:])
        self.private[index] = replace(private, slots=slots, parts=private.parts | 1 << part)
        return True

    def advance(self, index: int, values: Flat, epoch: int) -> bool:
        """Store the weights that an unfinished step gave the block, as its next version. False unless all other parts
        have arrived under that epoch."""
        if not self.whole(index, epoch):
            return False
        before = self.published[index]
        if before.version == self.info.first_version:
            weights = values.astype(FLOAT)
            weights.flags.writeable = False
            crc = crc32c(weights.data.cast("B"))
            self.published[index] = BlockVersion(
                before.version + 1, weights, crc, before.weights, before.crc, norm=before.norm
            )
        return True

    def initialise(self, index: int, values: Flat, epoch: int, scalars: tuple[float, ...] = ()) -> None:
        """Make the first version of a block from a copy of `values`. Other parts that came under the same epoch
        stay."""
        if self.published[index].version > self.info.first_version and self.private[index].initial_epoch == epoch:
            return  # a late repetition must not undo `advance`
        weights = values.astype(FLOAT)
        weights.flags.writeable = False
        before = self.private[index]
        slots = tuple(np.zeros(weights.size, FLOAT) for _ in range(self.slots_of(index)))
        first_scalars = grouped_update.first_scalars(self.info.layout, self.info.block_at(index))
        if before.parts and before.initial_epoch == epoch:
            self._release(index, _buffers(self.published[index]))
            self.private[index] = replace(before, scalars=scalars or first_scalars)
        else:
            self._release(index, (*_buffers(self.published[index]), *before.slots))
            self.private[index] = ApplyOnlyState(slots, scalars or first_scalars, epoch, parts=1)
        norm = self.norm_in(self.private[index].scalars)
        ticks = self.clocks_in(self.private[index].scalars)
        version = sum(ticks) if ticks else self.info.first_version
        self.published[index] = BlockVersion(version, weights, crc32c(weights.data.cast("B")), norm=norm, clocks=ticks)

    def load_rows(self, command: LoadRows) -> None:
        """Store initial rows of a table. Raises `MalformedCommand` before any change."""
        raise MalformedCommand("the model has no tables")

    def revise_tables(self, max_rows: tuple[int, ...]) -> None:
        """Apply a `ReviseTables`. Raises `MalformedCommand` before any change."""
        raise MalformedCommand("the model has no tables")

    def warnings(self, block: int) -> tuple[str, ...]:
        """What the ranks should log after the block's latest step. Any thread may call it."""
        return ()

    def open(self, epoch: int) -> None:
        """Take no more initial values. From here on digests are comparable between replicas."""
        for index, block in enumerate(self.published):
            first = (block.version, self.state_digest(index, block.version, block.weights))
            self.published[index] = replace(block, digests=(first,))
        self.info = replace(self.info, open_epoch=epoch)

    def set_view(self, view: RankView) -> None:
        self.info = replace(self.info, view=view)
        for index in range(len(self.staged)):
            self.stage(index, None)

    def stage(self, index: int, staged: Staged | None) -> None:
        """Replace the block's staged sum."""
        self._release(index, _payloads(self.staged[index]))
        self.staged[index] = staged

    def set_steps(self, steps: StepState) -> None:
        if steps.pin != self.info.steps.pin:
            # A reader that sees one pin before and after it reads `kept` has read that pin's blocks.
            self.info = replace(self.info, steps=replace(self.info.steps, pin=None))
            # Before the pin becomes visible, so that whoever sees it finds the blocks that have reached it.
            self.kept = [self._pinned(index, steps.pin) for index in range(len(self.published))]
        self.info = replace(self.info, steps=steps)

    def _pinned(self, index: int, pin: Pin | None) -> PinnedBlock | None:
        """The block, if it is at the pinned version or the one before. It is kept by reference; the next update writes
        elsewhere. An asynchronous model is kept as it is when the pin arrives (Y4 one-moment)."""
        block, private = self.published[index], self.private[index]
        if pin is None or block.weights is None or not (block.clocks or block.version in (pin.step - 1, pin.step)):
            return None
        return PinnedBlock(block.version, block.weights, block.crc, private.slots, private.scalars)

    def update(self, index: int, command: UpdateBlock) -> BlockVersion:
        """Let the optimizer make the next version. Returns what is published now. A subclass may keep the version until
        further commands have arrived, and raises `MalformedCommand` before any change if the command is malformed."""
        block, private = self.published[index], self.private[index]
        if block.weights is None or command.values is None:
            raise ValueError("an update needs weights and values")
        out = self._fresh(block)
        slots_out = self._slots_out(index, private)
        own, grouped = command.learning_rate, command.grouped
        before, ticks = clocks.split(self.info.create.spec, private.scalars)
        update = Update(
            weights=block.weights,
            gradient=command.values,
            count=self.info.divisor,
            slots=private.slots,
            scalars=before,
            out=out,
            slots_out=slots_out,
            learning_rate=self.info.steps.rate_at(command.step) if own is None else own,
            checksum=(checksum := Checksum()),
        )
        if grouped is None:
            scalars = self._optimizer.update(update)
        else:
            plan = decode_plan(grouped.plan, self.info.create.spec)
            scalars = grouped_update.update_block(
                self.info.layout, command.block, update, plan, grouped.absent, grouped.norm
            )
        if slots_out is not private.slots:
            self._release(index, private.slots)
        self.private[index] = ApplyOnlyState(slots_out, (*scalars, *ticks), private.initial_epoch, private.parts)
        self._tick(index, command.contributors)
        return self._publish(index, out, crc32c(out.data.cast("B")) if checksum.crc is None else checksum.crc)

    def pass_over(self, index: int, norm: float | None = None, contributors: int = 0) -> BlockVersion:
        """Raise the version for a skipped or empty step. Only the step's `norm` is stored, if the model keeps it."""
        block, private = self.published[index], self.private[index]
        if norm is not None:
            self.private[index] = replace(private, scalars=(norm, *private.scalars[1:]))
        if block.weights is None:
            raise ValueError("a block without weights has no next version")
        self._tick(index, contributors)
        return self._publish(index, block.weights, block.crc, block.encodings)

    def _tick(self, index: int, contributors: int) -> None:
        """In an asynchronous model, count the push of the only contributor."""
        if self.published[index].clocks:
            scalars = list(self.private[index].scalars)
            scalars[contributors.bit_length() - 1 - self.info.create.spec.ranks] += 1
            self.private[index] = replace(self.private[index], scalars=tuple(scalars))

    def _fresh(self, block: BlockVersion) -> Flat:
        """New memory for the next version, which no other thread can see yet."""
        return np.empty(block.weights.shape if block.weights is not None else 0, FLOAT)

    def _slots_out(self, index: int, private: ApplyOnlyState) -> tuple[Flat, ...]:
        """Where the next slots are written: in place, or to new memory if a snapshot or a pin still needs the old
        ones."""
        kept = self.kept[index]
        if kept is not None and any(one is other for one in kept.slots for other in private.slots):
            return tuple(np.empty_like(slot) for slot in private.slots)
        if self._borrowed is None or not self._borrowed[index].borrowed(private.slots):
            return private.slots
        return tuple(np.empty_like(slot) for slot in private.slots)

    def _publish(self, index: int, weights: Flat, crc: int, encodings: Encodings | None = None) -> BlockVersion:
        before = self.published[index]
        if before.previous is not None and before.previous is not before.weights:
            self._release(index, (before.previous,))
        if self.staged[index] is not None:
            self.stage(index, None)
        weights.flags.writeable = False
        version = before.version + 1
        known = (*before.digests[1 - DIGESTS_KEPT :], (version, self.state_digest(index, version, weights)))
        norm = self.norm_in(self.private[index].scalars)
        ticks = self.clocks_in(self.private[index].scalars) if before.clocks else ()
        now = BlockVersion(version, weights, crc, before.weights, before.crc, known, encodings, norm, ticks)
        if now.encodings is not None and not self.info.layout.holds_buffers(self.info.block_at(index)):
            for codec in self.wanted:
                now.encodings.make(codec)
        self.published[index] = now
        if self.info.steps.pin is not None and version <= self.info.steps.pin.step and not ticks:
            self.kept[index] = self._pinned(index, self.info.steps.pin)
        return now

    def state_digest(self, index: int, version: int, weights: Flat | None) -> bytes:
        """xxh3-128 of everything that the next update of this block depends on."""
        private = self.private[index]
        arrays = () if weights is None else (weights, *private.slots)
        return block_digest(version, (array.data.cast("B") for array in arrays), private.scalars)

    def check_rest(self, index: int) -> Callable[[], str] | None:
        """A check of the block's memory beyond its digest, for any thread. It returns what is corrupt, if anything."""
        return None

    # --- snapshots -------------------------------------------------------------------------------------------------

    def lend(self, cost: CopyOnWriteCost) -> list[BorrowedBlock]:
        """Let a snapshot borrow all blocks as they are now."""
        self._borrowed = [
            BorrowedBlock(cost, (*_buffers(seen), *own.slots, *_payloads(staged)))
            for seen, own, staged in zip(self.published, self.private, self.staged, strict=True)
        ]
        return self._borrowed

    def capture_rest(self) -> Iterator[bytes | memoryview]:
        """The state that the shard has besides its blocks, as it is at the time of this call."""
        return iter(())

    def restore_rest(self, take: Callable[[int], bytes]) -> None:
        """Read what `capture_rest` wrote, before the blocks are read. Raises ValueError."""

    def end_lending(self) -> None:
        self._borrowed = None

    def drop(self) -> None:
        """The model was deleted. A snapshot being written may still hold its buffers, and now has to pay for them."""
        for index, (seen, own) in enumerate(zip(self.published, self.private, strict=True)):
            self._release(index, (*_buffers(seen), *own.slots, *_payloads(self.staged[index])))

    def would_cost(self, index: int, target: CommandTarget) -> int:
        """How many more bytes the snapshot being written would cost after a command about that block."""
        if self._borrowed is None:
            return 0
        block, private = self.published[index], self.private[index]
        dropped = private.slots if target.initial or target.gradient else ()
        if target.initial and block.weights is not None:
            dropped = (*dropped, block.weights)
        if block.previous is not None and block.previous is not block.weights:
            dropped = (*dropped, block.previous)
        return self._borrowed[index].would_cost((*dropped, *_payloads(self.staged[index])))

    def _release(self, index: int, buffers: tuple[Lent, ...]) -> None:
        if self._borrowed is not None:
            self._borrowed[index].dropped(buffers)

    def weight_bytes(self) -> int:
        """Bytes of all weights of one version."""
        return self.info.layout.elements_in(self.info.numbers) * FLOAT.itemsize

    def size_bytes(self) -> int:
        """Bytes of weights, previous weights and slots, as if every block had all of them, and of what is pinned."""
        layout, numbers = self.info.layout, self.info.numbers
        weights = self.weight_bytes()
        trained = layout.elements_in(below(numbers, layout.trained_blocks)) * FLOAT.itemsize
        return 2 * weights + trained * self.slots + self.kept_bytes() + self.values.nbytes

    def staged_bytes_max(self) -> int:
        """The memory that staged sums take during a step."""
        return self.weight_bytes() if self.info.create.stride else 0

    def kept_bytes(self) -> int:
        """Bytes of the pinned version, even if it shares buffers with the present one."""
        return sum(one.nbytes for one in self.kept if one is not None)


def _buffers(block: BlockVersion) -> tuple[Flat, ...]:
    held = (block.weights, block.previous if block.previous is not block.weights else None)
    return tuple(buffer for buffer in held if buffer is not None)


def _payloads(staged: Staged | None) -> tuple[memoryview, ...]:
    return () if staged is None else (staged.payload,)


def first_info(create: CreateShard) -> ShardInfo:
    """Of a new shard: its view has number 0 and holds no rank."""
    view = RankView(0, 0, (0,) * create.spec.ranks)
    return ShardInfo(create, Layout(create.spec), view, steps=_first_steps(create.loaded))


def _first_steps(loaded: CheckpointOrigin | None) -> StepState:
    if loaded is None:
        return NO_STEPS
    rates = tuple(RateFrom(step, rate) for step, rate in loaded.rates)
    return StepState(rate_number=len(rates), rates=rates)
