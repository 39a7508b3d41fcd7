"""Holds the replicated state of a shard whose model has embedding tables: dense blocks, and one `RowStore` per table.

The group's share of the tables is called a part. It is represented as the shard's last block, which has no elements.
All stores are always at the same step, and that step equals the version of this empty block (T1 part-is-a-block).

A large update arrives in several log entries, called pieces. The shard keeps them until all have arrived, and then
applies them atomically (T2 whole-steps).

In a snapshot the stores come first. A u32 count of pending pieces follows, and then each piece, prefixed with its u32
length.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from paramserver.common.checksum import block_digest
from paramserver.common.errors import Refusal
from paramserver.consensus.storage.errors import StorageFull
from paramserver.model import clocks
from paramserver.model.grouped_update import first_scalars
from paramserver.model.plan import decode_plan, table_rates
from paramserver.model.table_limits import grown
from paramserver.numerics.norms import clip_divisor
from paramserver.numerics.tables.batches import RowGradients, RowUpdate
from paramserver.numerics.tables.keys import Hashes
from paramserver.numerics.tables.pages import Page
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.shard.machine.commands import EditRows, Edits, LoadRows, ReviseTables, UpdateBlock
from paramserver.server.shard.machine.errors import MalformedCommand, NoRoom
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.state import BlockVersion, ReadPush, Shard
from paramserver.server.shard.machine.step_state import StepState
from paramserver.server.shard.machine.tables.alarms import drops_keys, warnings_of
from paramserver.server.shard.machine.tables.commands import UpdateRows, decode_rows, encode_rows
from paramserver.server.shard.machine.tables.store import snapshots
from paramserver.server.shard.machine.tables.store.room import missing_rows
from paramserver.server.shard.machine.tables.store.row_store import PartView, RowStore, ViewLost
from paramserver.wire.frames import PushKind
from paramserver.wire.protos import RankView
from paramserver.wire.table_frames import Bytes, joined, unpack_pieces

_COUNT = struct.Struct("<I")
_NO_EDITS = Edits()
EDITS_KEPT = 1024
"""A shard recognizes a repeated edit until this many other edits have followed it."""
_ROW_COST = 8
"""A byte of rows takes about this many times longer to apply than a byte of dense weights."""
_WARNINGS_MAX = 3
"""The maximum number of warnings per response, whose header has a size limit."""


def buckets_of(info: ShardInfo) -> list[range]:
    """Return, for each table, the range of hash buckets that this shard stores."""
    return [table.part(info.create.part, info.create.parts) for table in info.create.spec.tables]


class TableShard(Shard):
    """A shard with tables.

    Only the apply thread changes it. Any thread may call `lookup`, and read `stores` and `pinned_views`.
    """

    __slots__ = (
        "_buckets",
        "_lent",
        "_part",
        "_pieces",
        "_scaled",
        "_spill",
        "asynchronous",
        "pinned_views",
        "stores",
    )

    def __init__(self, info: ShardInfo, spill: Path | None) -> None:
        super().__init__(info)
        self._spill = spill
        self.asynchronous = info.create.spec.mode.asynchronous
        self._part = info.create.blocks
        """The index of the part among the shard's blocks."""
        self._buckets = buckets_of(info)
        self.stores: tuple[RowStore, ...] = ()
        """One store per table, in the order of the spec."""
        self.pinned_views: tuple[PartView, ...] = ()
        """Read-only views of the stores at the version that is pinned for a checkpoint. If the stores are still one
        step short of that version, the views show the current version instead. Snapshots do not contain the views. A
        replica therefore has none after it restores a snapshot that is past the pinned version, or has edits at it.
        """
        self._pieces: dict[int, dict[int, UpdateRows]] = {}
        """The pieces of each unfinished update, by `_sender`."""
        self._lent: list[PartView] = []
        self._scaled: tuple[ShardInfo, tuple[object, ...], tuple[float, Sequence[float]]] | None = None
        """The inputs and the result of the last `_scaling`, which most steps share."""
        self._start_over(0)

    # --- initial rows

    def _start_over(self, epoch: int, ticks: clocks.Clocks = ()) -> None:
        scalars = first_scalars(self.info.layout, self.info.block_at(self._part))
        self.initialise(self._part, np.empty(0, FLOAT), epoch, clocks.ending(scalars, ticks))
        tables = zip(self.info.create.spec.tables, self._buckets, strict=True)
        step = self.block_versions[self._part].version
        self.stores = tuple(RowStore(*one, step=step, revised=self.info.create.revised) for one in tables)

    def load_rows(self, command: LoadRows) -> None:
        tables = self.info.create.spec.tables
        if command.table >= len(tables):
            raise MalformedCommand(f"the model has no table at position {command.table}")
        try:
            page = Page.decode(tables[command.table], joined([command.page]))
            ticks = tuple(np.frombuffer(command.clocks, "<u8").tolist())
            expected = 0 if self.info.create.loaded is None else clocks.count(self.info.create.spec)
            if len(ticks) != expected or not clocks.are_valid(ticks):
                raise ValueError(f"expected {expected} clocks below {clocks.CLOCK_MAX}")
            if command.epoch != self.private[self._part].initial_epoch:
                self._start_over(command.epoch, ticks)
            self.stores[command.table].load(page)
        except ValueError as error:
            raise MalformedCommand(f"initial rows of table {tables[command.table].name!r}: {error}") from None

    def open(self, epoch: int) -> None:
        if epoch != self.private[self._part].initial_epoch:
            self._start_over(epoch)  # Any rows here came from a client that lost its lease (M3 initial-values-once).
        super().open(epoch)

    # --- edits

    @property
    def edits(self) -> Edits:
        return self.info.create.edits or _NO_EDITS

    def edit_rows(self, command: EditRows) -> None:
        """Apply an edit unless it is a repetition (T8 edits-once). Raises `MalformedCommand` before any change."""
        edits = self.edits
        if command.edit_id in edits.recent:
            return
        if edits.count - command.after > EDITS_KEPT:
            raise MalformedCommand(f"over {EDITS_KEPT} edits overtook this one, which may have been applied already")
        try:
            store = self.stores[command.table]
            page = Page.decode(store.spec, joined([command.page]))
            with store.lock:  # A lookup that sees the edit must also find it counted (R10 reads-never-go-back).
                store.edit(page)
                recent = (*edits.recent[1 - EDITS_KEPT :], command.edit_id)
                self._set_edits(replace(edits, count=edits.count + 1, version=store.step, recent=recent))
        except (IndexError, ValueError) as error:
            raise MalformedCommand(str(error)) from None

    def fence_edits(self) -> None:
        self._set_edits(replace(self.edits, fences=self.edits.fences + 1))

    def is_fenced_off(self, command: EditRows) -> bool:
        return command.fences is not None and command.fences < self.edits.fences

    def _set_edits(self, edits: Edits) -> None:
        self.info = replace(self.info, create=replace(self.info.create, edits=edits))

    # --- rules and limits

    def revise_tables(self, command: ReviseTables) -> None:
        create = self.info.create
        try:
            spec = grown(create.spec, command.max_rows, command.dropping)
        except ValueError as error:
            raise MalformedCommand(str(error)) from None
        # Older servers cannot read a shard that is marked as revised. Set the mark only if the revision changes a
        # table's size limit or rules.
        if spec != create.spec or any(table.has_revised_rules for table in spec.tables):
            for store, table in zip(self.stores, spec.tables, strict=True):
                store.revise(table)
            self.info = replace(self.info, create=replace(create, spec=spec, revised=True))
        if command.checks_room:
            self.info = replace(self.info, create=replace(self.info.create, checks_room=True))

    def _check_room(self, position: int, steps: Sequence[Sequence[RowGradients]]) -> None:
        """Raise `NoRoom` if these steps may have keys that do not fit into a table (T14 full-tables)."""
        store = self.stores[position]
        if not drops_keys(self.info.create, store) and (missing := missing_rows(store, steps)):
            if len(steps) == 1:
                store.stopped_at = store.counters.rows
            raise NoRoom(position, 2 * (store.spec.max_rows + missing * store.spec.buckets))

    def warnings(self, block: int) -> tuple[str, ...]:
        if block < self.info.layout.blocks:
            return super().warnings(block)
        create = self.info.create
        return tuple(warning for store in self.stores for warning in warnings_of(create, store))[:_WARNINGS_MAX]

    # --- steps

    def read_push(self, index: int, command: UpdateBlock) -> ReadPush | None:
        if index != self._part:
            return command, ()
        sender = self._sender(command.contributors)
        if command.kind is not PushKind.GRADIENT:
            self._pieces.pop(sender, None)
            return command, ()
        if not isinstance(command, UpdateRows):
            raise MalformedCommand("a gradient of a part without rows")
        pieces = self._pieces.pop(sender, {})
        if pieces and next(iter(pieces.values())).update_id != command.update_id:
            pieces = {}  # The leader or the set of workers changed before all earlier pieces were logged.
        pieces[command.piece] = command
        if len(pieces) < command.pieces:
            self._pieces[sender] = pieces
            return None
        return command, self.read_rows(command, [pieces[number].rows for number in range(command.pieces)])

    def read_rows(self, command: UpdateRows, rows: Sequence[Bytes]) -> list[RowUpdate | None]:
        """Decode the pieces of an update into one step per table. Raises `MalformedCommand`."""
        try:
            divisor, rates = self._scaling(command)
            batches = unpack_pieces(self.info.create.spec.tables, self._buckets, rows)
        except (Refusal, ValueError) as error:
            raise MalformedCommand(str(error)) from None
        pairs = zip(batches, rates, strict=True)
        return [None if pieces is None else RowUpdate(pieces, divisor, rate) for pieces, rate in pairs]

    def apply_pushes(self, index: int, pushes: Sequence[ReadPush]) -> BlockVersion:
        if index == self._part:
            no_rows = (None,) * len(self.stores)
            by_table = list(zip(*[rows or no_rows for _, rows in pushes], strict=True))
            for position, updates in enumerate(by_table):
                if any(steps := [() if update is None else update.pieces for update in updates]):
                    self._check_room(position, steps)
            for store, updates in zip(self.stores, by_table, strict=True):
                store.apply_each(updates)
            # Update the pinned views first, so that a reader who sees the new version also finds its views.
            self._keep_pinned(self.info.steps)
        return super().apply_pushes(index, pushes)

    def apply_bytes(self, logged_bytes: int) -> int | None:
        """An open view may copy rows to disk, and expiry scans all rows from time to time."""
        for store in self.stores:
            if store.views or store.spec.expire_after_steps:
                return None
        return logged_bytes * _ROW_COST

    def _sender(self, contributors: int) -> int:
        """Return the key for pending pieces. In an asynchronous model, the pieces of different ranks may interleave."""
        return contributors if self.asynchronous else 0

    def _kept_pieces(self) -> list[UpdateRows]:
        return [piece for pieces in list(self._pieces.values()) for piece in list(pieces.values())]

    def set_view(self, view: RankView) -> None:
        if self.asynchronous:
            # The workers have changed, so the pending updates can no longer be completed. Drop their pieces now,
            # because their ranks may never push again.
            self._pieces = {}
        super().set_view(view)

    def _scaling(self, command: UpdateRows) -> tuple[float, Sequence[float]]:
        """Return the divisor of the gradients, and each table's learning rate. Raises `Refusal`."""
        info = self.info
        inputs = command.plan, command.norm, info.steps.rate_at(command.step)
        if self._scaled is None or self._scaled[0] is not info or self._scaled[1] != inputs:
            plan, divisor = decode_plan(command.plan, info.create.spec), float(info.divisor)
            if plan.max_grad_norm is not None and command.norm >= 0:
                divisor *= clip_divisor(command.norm, plan.max_grad_norm)
            self._scaled = info, inputs, (divisor, table_rates(info.create.spec, plan, inputs[-1]))
        return self._scaled[2]

    def state_digest(self, index: int, version: int, weights: Flat | None) -> bytes:
        if index != self._part:
            return super().state_digest(index, version, weights)
        if self.edits.count and self.edits.version == version:
            # Replicas compare digests by version, so only the next version's digest covers an edit.
            return self.block_versions[index].digests[-1][1]
        return block_digest(version, (memoryview(store.digest()) for store in self.stores), self.private[index].scalars)

    def check_rest(self, index: int) -> Callable[[], str] | None:
        if index != self._part or not self.info.is_open:
            return None
        return partial(_corrupt, self.stores, self._spill)

    # --- pins and reads

    def set_steps(self, steps: StepState) -> None:
        self._keep_pinned(steps)
        super().set_steps(steps)

    def _keep_pinned(self, steps: StepState) -> None:
        """Keep the views that the pin needs (R4 pinned-step), and close all others."""
        step, views = self.stores[0].step, self.pinned_views
        if self.asynchronous:  # The pin captures the rows as they are when it arrives (Y4 one-moment).
            if steps.pin != self.info.steps.pin:
                self.pinned_views = tuple(store.view(self._spill) for store in self.stores if steps.pin is not None)
                for view in views:
                    view.close()
            return
        wanted = None if steps.pin is None or step < steps.pin.step - 1 else min(step, steps.pin.step)
        # A new pin needs new views even at the same step, because rows may have been edited since the last pin.
        is_new = steps.pin != self.info.steps.pin
        if wanted != (views[0].step if views else None) or (wanted == step and is_new):
            # A snapshot does not show whether the edits of its step came before or after its pin.
            is_exact = wanted == step and (is_new or not self.edits.count or self.edits.version != step)
            self.pinned_views = tuple(store.view(self._spill) for store in self.stores) if is_exact else ()
            for view in views:
                view.close()

    def lookup_pinned(self, table: int, hashes: Hashes, version: int | None, out: Flat) -> int:
        """Like `RowStore.lookup_own`, for the pinned version. Raises `ViewLost` unless that is `version`."""
        views = self._views_with_all_edits()
        if not views or views[table].step != version:
            raise ViewLost(f"version {version} is not pinned")
        store = self.stores[table]
        places = store.own_places(hashes)
        out.reshape(-1, store.spec.dim)[places] = views[table].lookup(hashes[places])
        return len(places)

    def _views_with_all_edits(self) -> tuple[PartView, ...]:
        """Return the pinned views unless they may lack an edit, because a lookup reports all edits as included."""
        views, edits = self.pinned_views, self.edits
        return () if views and edits.count and edits.version >= views[0].step else views

    # --- snapshots

    def capture_rest(self) -> Iterator[Bytes]:
        views = self._lent = [store.view(self._spill) for store in self.stores]
        return _dump(views, self._kept_pieces())

    def restore_rest(self, take: Callable[[int], bytes]) -> None:
        def count() -> int:
            return int(_COUNT.unpack(take(_COUNT.size))[0])

        tables = zip(self.info.create.spec.tables, self._buckets, strict=True)
        self.stores = tuple(snapshots.restore(*one, take, revised=self.info.create.revised) for one in tables)
        pieces = [decode_rows(take(count())) for _ in range(count())]
        for piece in pieces:
            self._pieces.setdefault(self._sender(piece.contributors), {})[piece.piece] = piece
        self._keep_pinned(self.info.steps)

    def end_lending(self) -> None:
        super().end_lending()
        views, self._lent = self._lent, []
        for view in views:
            view.close()

    def drop(self) -> None:
        super().drop()
        self._keep_pinned(replace(self.info.steps, pin=None))

    def weight_bytes(self) -> int:
        return super().weight_bytes() if self.info.create.blocks else 0

    def size_bytes(self) -> int:
        size = super().size_bytes() + sum([store.memory_bytes for store in self.stores])
        return size + sum(len(piece.rows) for piece in self._kept_pieces()) if self._pieces else size


def _corrupt(stores: Sequence[RowStore], spill: Path | None) -> str:
    for store in stores:
        with contextlib.suppress(ViewLost), store.view(spill) as view:
            if not view.intact():
                return f"rows of table {store.spec.name!r} changed in memory"
    return ""


def _dump(views: Sequence[PartView], pieces: Sequence[UpdateRows]) -> Iterator[Bytes]:
    try:
        for view in views:
            yield from (memoryview(chunk) for chunk in snapshots.dump(view))
    except ViewLost as lost:  # The disk had no room for the old rows, or the snapshot was abandoned.
        raise StorageFull(str(lost)) from None
    yield _COUNT.pack(len(pieces))
    for piece in pieces:
        data = encode_rows(piece)
        yield _COUNT.pack(len(data)) + data
