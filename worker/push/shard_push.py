"""Cuts one group's share of a step into runs, and tracks which of its blocks are acknowledged. It does no I/O.

The invariants are:

- Blocks are sent in ascending order, each as soon as it is ready (S5 one-block-order). The table rows come last.
- A new stream resends all unacknowledged blocks, and no others.
- A reply counts only if it is for this group, and its checksums are correct. Handling it again changes nothing.

For example, a group has blocks 0, 3 and 6, and its leader fails after acknowledging block 0. The stream to the new
leader then sends one run, with the original bytes of blocks 3 and 6.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from paramserver.errors import ProtocolError, StepPassed
from paramserver.model.layout import Layout
from paramserver.wire.frames import BlockStatus
from paramserver.wire.runs import RUN_BLOCKS_MAX, RUN_BYTES_MAX, Contribution, Reply, Run, release
from paramserver.worker.push.arrivals import Arrivals
from paramserver.worker.push.contributions import Contributions
from paramserver.worker.push.shard_times import ShardTimes

ACKNOWLEDGING = (BlockStatus.APPLIED, BlockStatus.DUPLICATE)


class ShardBlocks:
    """The blocks of the shard at `position`, in the order in which every step sends them."""

    def __init__(self, layout: Layout, dense: range, position: int = 0) -> None:
        self.position = position
        self.dense = [(block, layout.block_bytes(block)) for block in dense]
        """Each dense block, with its size as float32."""
        self.dense_bytes = 4 * layout.elements_in(dense)
        self.numbers = [*dense, layout.blocks + position] if layout.spec.tables else [*dense]
        """The dense blocks, followed by the block that stands for the shard's table rows."""
        self.indexes = {block: index for index, block in enumerate(self.numbers)}


class ShardPush:
    """The progress of one step in one group. It implements `conversation.Push`."""

    is_one_entry = False
    is_dropped = False
    """Whether the step was withdrawn or passed over, so that nothing more is sent or received."""
    is_paused = False
    """Whether sending has stopped, because no call waits for the step any more."""
    is_nearby = False
    """Whether no weights are requested, because the engine pulls them from a follower on this machine."""
    base_version: int | None = None
    """In asynchronous training, the version of block 0 when the rank last read it."""
    _furthest = 0
    position = b""
    """The record of the step's position, if it is not stored yet and is sent with the run."""
    store_position: Callable[[], None]
    times: ShardTimes | None = None
    """Set if this step asks the leader for its times."""

    def __init__(self, blocks: ShardBlocks, contributions: Contributions, arrivals: Arrivals) -> None:
        self.blocks, self._contributions, self._arrivals = blocks, contributions, arrivals
        self.step, self.last_block = contributions.step, blocks.numbers[-1]
        self.unacknowledged = set(blocks.numbers)
        self.missing: set[int] = set()
        """The blocks that were acknowledged without weights, and must be pulled."""
        self.duplicates: set[int] = set()
        """The blocks that the servers had already updated when this push arrived."""

    @property
    def progress(self) -> int:
        """A number that grows when a block is first sent, and when it is acknowledged."""
        return self._furthest + len(self.blocks.numbers) - len(self.unacknowledged)

    # --- sending

    def due_release(self, sent: Run | None) -> Run | None:
        due = self._contributions.control.release
        if due is None or self.is_paused or (sent is not None and due == (sent.view, sent.norm)):
            return None
        return release(self.last_block, self.step, *due)

    def run_from(self, cursor: int, bytes_max: int) -> tuple[Run, Sequence[int], int] | None:
        """The cursor counts the dense blocks, and then the pieces of the rows."""
        if self.is_paused:
            return None
        numbers, dense, source = self.blocks.numbers, len(self.blocks.dense), self._contributions
        while cursor < dense and numbers[cursor] not in self.unacknowledged:
            cursor += 1
        first = min(cursor, dense)
        blocks, room = self._dense_from(first, RUN_BYTES_MAX if self.is_one_entry else bytes_max)
        cursor, more = cursor + len(blocks), False
        if len(numbers) > dense and cursor >= dense and self.last_block in self.unacknowledged:
            pieces = source.of_rows(self.blocks.position)[cursor - dense :]
            # Only rows in a single piece can share a run with dense blocks.
            fits = len(pieces) == 1 and len(pieces[0].payload) <= room and len(blocks) < RUN_BLOCKS_MAX
            if fits or (pieces and not blocks):
                blocks.append(pieces[0])
                cursor, more = cursor + 1, len(pieces) > 1
        if not blocks:
            return None
        self._furthest = max(self._furthest, cursor)
        run = Run(
            block=numbers[first],
            step=self.step,
            blocks=blocks,
            plan=source.control.plan,
            hold=source.control.holds,
            partial=not source.layout.spec.param_groups,
            base_version=None if numbers[first] else self.base_version,
            position=self.position,
            more=more,
            want_times=self.times is not None,
        )
        return run, numbers[first : first + len(blocks)], cursor

    def _dense_from(self, first: int, room: int) -> tuple[list[Contribution], int]:
        """Return the consecutive dense blocks that can be sent in `room` bytes, and the room that they leave."""
        source, kept = self._contributions, self._arrivals.selection.kept
        wants_weights = self._arrivals.wants_weights and not self.is_nearby
        blocks: list[Contribution] = []
        for block, size in self.blocks.dense[first : first + RUN_BLOCKS_MAX]:
            room -= size
            is_ready = source.ready is None or block in source.ready
            if not is_ready or block not in self.unacknowledged or (blocks and room < 0):
                break
            blocks.append(source.of_block(block, wants_weights and block not in kept))
        return blocks, room

    # --- replies

    def place_payloads(self, reply: Reply, sizes: Sequence[int]) -> None:
        if self.times is not None:
            self.times.begin_reply()
        if reply.status in ACKNOWLEDGING:
            for block, arrived, size in zip(self._numbers_of(reply), reply.blocks, sizes, strict=True):
                if size and block in self.unacknowledged:
                    self._arrivals.place(block, arrived, size)

    def handle(self, reply: Reply) -> None:
        """Handle a reply to this step.

        Raises:
            ChecksumMismatch: A block is corrupt. It stays unacknowledged, so that it is sent again.
            StepPassed: The servers have already applied a later step.
            ProtocolError: A correct server would not send this reply.
        """
        if self.times is not None:
            self.times.end_reply(reply)
        if reply.status is BlockStatus.TIMES:
            return
        source, arrivals, numbers = self._contributions, self._arrivals, self._numbers_of(reply)
        if reply.status is BlockStatus.SUMMED:
            for block, summed in zip(numbers, reply.blocks, strict=True):
                if arrivals.local is not None and block < source.layout.blocks:
                    arrivals.local.summed(block, summed, reply.divisor)
                source.control.summed(block, reply.view, summed.norm, reply.scalars)
            source.control.decide()
            return
        self._check_version(reply, numbers)
        for block, arrived in zip(numbers, reply.blocks, strict=True):
            if block in self.unacknowledged and block < source.layout.blocks:
                if not arrivals.store(block, arrived, reply):
                    self.missing.add(block)
                source.acknowledged(block)
        if reply.status is BlockStatus.DUPLICATE:
            self.duplicates.update(self.unacknowledged.intersection(numbers))
        # Another group's thread may finish the step as soon as no block is unacknowledged, so record the norm first.
        source.control.applied(reply)
        self.unacknowledged.difference_update(numbers)
        source.control.decide()

    def _numbers_of(self, reply: Reply) -> Sequence[int]:
        first, count = self.blocks.indexes.get(reply.block, -1), len(reply.blocks)
        numbers = self.blocks.numbers[first : first + count]
        if first < 0 or len(numbers) < count:
            raise ProtocolError(f"a server responded for block {reply.block}, which is not in its group")
        return numbers

    def _check_version(self, reply: Reply, numbers: Sequence[int]) -> None:
        if reply.status not in ACKNOWLEDGING:
            raise ProtocolError(f"a server responded to a push with {reply.status.name}")
        if reply.version > self.step + 1:
            raise StepPassed(
                f"block {reply.block} is at version {reply.version}, this rank pushed step {self.step}",
                "check that no other process uses this rank, then restart this worker to resume at the current step",
            )
        if reply.version <= self.step:
            raise ProtocolError(
                f"block {reply.block} acknowledged for step {self.step} at version {reply.version}",
                f"expected {self.step + 1}",
            )
