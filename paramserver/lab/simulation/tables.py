"""Simulates the complete system under faults while ranks train a model with embedding tables.

Each seed adds tables to one of four other simulations: learning rate changes with pins (which keep an old version
readable), moving replicas, elastic training, or the training script of `recipe.py`. Every replica's rows are compared
with the reference run after each log entry and each restored snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from paramserver.consensus.core.interface import Entry, GroupId, NodeId, Payload
from paramserver.consensus.runtime.interface import Outcome, StateMachine
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation.recipe import RecipeLoad
from paramserver.lab.simulation.system import SystemLoad, draw_system_case, run_load
from paramserver.lab.simulation.table_clients import RecipeTableWorker, TableChanger, TableWorker
from paramserver.lab.simulation.table_run import TableRun, draw_tables
from paramserver.model.spec import Mode
from paramserver.numerics.types import float32
from paramserver.server.catalogue.models.table_shifts import even_shifts
from paramserver.server.shard.machine.commands import ReviseTables, UpdateBlock
from paramserver.server.shard.machine.errors import ShardSnapshotCorrupt
from paramserver.server.shard.machine.kinds import decode
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import Rejected, RejectReason, Result, Stored, Updated
from paramserver.server.shard.machine.state import Shard
from paramserver.server.shard.machine.tables.commands import UpdateRows
from paramserver.server.shard.machine.tables.shard import TableShard
from paramserver.wire.frames import PushKind

CHANGING, RESHAPED, ELASTIC, RECIPE = "changing", "reshaped", "elastic", "recipe"
VARIANTS = (CHANGING, RECIPE, ELASTIC, CHANGING, RECIPE, RESHAPED)
AMBUSH_PROBABILITY = 0.2


class TableLoad(SystemLoad):
    changer = TableChanger
    tables: TableRun

    def _new_worker(self, rank: int) -> TableWorker:
        return TableWorker(self, rank)

    def begin(self, cluster: Cluster) -> None:
        self._ambushes = stream(self._seed, "ambushes between pieces")
        tables = draw_tables(stream(self._seed, "tables"))
        self.training.spec = self.training.layout.spec = replace(self.training.spec, tables=tables)
        parts = len(cluster.groups) - 1
        shifts = even_shifts(self.training.spec, parts)  # The servers shift the tables if the wide one is small.
        shifted = [replace(table, shift=table.shift or shift) for table, shift in zip(tables, shifts, strict=True)]
        self.tables = TableRun(self._seed, shifted, parts, cluster.counts)
        super().begin(cluster)

    def watch_machine(self, node: NodeId, group: GroupId, machine: StateMachine) -> None:
        super().watch_machine(node, group, machine)
        if isinstance(machine, ShardMachine):
            self._watch_rows(node, machine)
            self._ambush_between_pieces(node, group)

    def _watch_rows(self, node: NodeId, machine: ShardMachine) -> None:
        apply, update, restore, snapshot = machine.apply, machine._update_block, machine.restore, machine.snapshot

        def shards() -> list[TableShard]:
            return [one for one in machine.shards.values() if isinstance(one, TableShard)]

        def checked_apply(entry: Entry) -> Result:
            command, result = decode(entry.payload), apply(entry)
            if isinstance(command, ReviseTables):
                for shard in shards():
                    grown = self.tables.grow(shard.info.create.part, command.max_rows)
                    self.cluster.counts["parts grown after a step"] += grown
                    self.tables.check(shard, f"node {node}, after growing")
            return result

        def checked_update(shard: Shard, pushes: Sequence[UpdateBlock]) -> Sequence[Result]:
            (command,), counts = pushes, self.cluster.counts
            if not isinstance(shard, TableShard) or command.block < self.training.layout.blocks:
                return update(shard, pushes)
            kept = [(one.update_id, one.piece) for one in shard._kept_pieces()]
            (result,) = update(shard, pushes)
            if isinstance(result, Rejected) and result.reason is RejectReason.RATE_CHANGE_PENDING:
                counts["updates of rows held"] += 1
            if isinstance(result, Stored | Updated):
                if isinstance(command, UpdateRows):
                    counts["pieces repeated"] += (command.update_id, command.piece) in kept
                    counts["pieces discarded"] += sum(other != command.update_id for other, _ in kept)
                if isinstance(result, Stored):
                    counts["pieces kept"] += 1
                else:
                    self._follow(command, shard.info.create.part)
                self.tables.check(shard, f"node {node}")
            return [result]

        def checked_restore(chunks: Iterator[memoryview]) -> None:
            restore(chunks)
            for shard in shards():
                self.tables.check(shard, f"node {node}, from a snapshot")
                self.cluster.counts["snapshots restored with rows"] += any(one.counters.rows for one in shard.stores)

        def checked_snapshot() -> Iterator[Payload]:
            """Take a snapshot, and test it by restoring it into a spare state machine. Otherwise few snapshots would be
            tested, because replicas rarely restore one during a run.
            """
            versions = [shard.block_versions[-1].version for shard in shards()]
            return read_back(snapshot(), versions)

        def read_back(chunks: Iterator[Payload], versions: list[int]) -> Iterator[Payload]:
            written, spare = [], ShardMachine(machine.group)
            for chunk in chunks:
                written.append(memoryview(bytes(chunk)))
                yield chunk
            try:
                spare.restore(iter(written))
            except ShardSnapshotCorrupt as error:
                raise Violated(f"node {node} wrote a snapshot that cannot be restored: {error}") from None
            for shard in spare.shards.values():
                if isinstance(shard, TableShard):
                    self.tables.check(shard, f"a snapshot of node {node}")
                    self.cluster.counts["snapshots with pieces"] += bool(shard._pieces)
            overtaken = versions != [shard.block_versions[-1].version for shard in shards()]
            self.cluster.counts["snapshots of rows that changed meanwhile"] += overtaken

        vars(machine).update(
            apply=checked_apply, _update_block=checked_update, restore=checked_restore, snapshot=checked_snapshot
        )

    def _follow(self, command: UpdateBlock, part: int) -> None:
        """Apply an update to the reference run, if this replica is the first to apply it."""
        if command.step > self.tables.version_of(part):
            raise Violated(f"part {part} applied step {command.step} before the previous step")
        if command.step == self.tables.version_of(part):
            ranks = [rank for rank in range(command.contributors.bit_length()) if command.contributors >> rank & 1]
            skipped, factor, rate = self._decisions(command, ranks)
            first = self.training.spec.groups[0].learning_rate
            own = [table.optimizer.learning_rate for table in self.tables.tables]
            rates = [None if rate is None else float32(one * (rate / first)) for one in own]
            self.tables.advance(part, () if skipped else ranks, len(ranks) * factor, rates)
            self.cluster.counts["parts skipped" if skipped else "parts clipped" if factor > 1 else "parts updated"] += 1

    def _decisions(self, command: UpdateBlock, ranks: Sequence[int]) -> tuple[bool, float, float | None]:
        """Return whether the step is skipped, its clipping factor, and the learning rate if it was changed."""
        course = self.course(command.model)
        skipped = any(course.training.kind(rank, command.step, 0) is PushKind.SKIP for rank in ranks)
        return skipped, 1.0, course.rate_at(command.step)

    def _ambush_between_pieces(self, node: NodeId, group: GroupId) -> None:
        """Occasionally kill the leader between the log entries (pieces) of one update. Sometimes kill a rank too."""
        cluster, source, host, server = self.cluster, self._ambushes, self.cluster.nodes[node], self._servers[node]
        leader = server.parts.shards[group]
        propose, delayed = leader.propose, list[Callable[[], None]]()

        def propose_slowly(payload: Payload, crc: int, done: Callable[[Outcome], None]) -> None:
            command = decode(payload)
            later_piece = isinstance(command, UpdateRows) and command.piece > 0
            if not later_piece or self._healed or source.random() > AMBUSH_PROBABILITY:
                propose(payload, crc, done)
                return
            delayed.append(partial(propose, payload, crc, done))
            host.later(source.randrange(5, 100) * MS, "", strike)

        def strike() -> None:
            if self._healed:
                with server.loop.running():
                    delayed.pop()()
                return
            host.kill("killed between two pieces")
            cluster.scheduler.after(source.randrange(20, 300) * MS, lambda: None if self._healed else host.start())
            if source.random() < 0.3:
                self.kill(source.choice(self._workers), 10)

        vars(leader).update(propose=propose_slowly)


class RecipeTableLoad(TableLoad, RecipeLoad):
    def _new_worker(self, rank: int) -> RecipeTableWorker:
        return RecipeTableWorker(self, rank, self._script)

    def begin(self, cluster: Cluster) -> None:
        super().begin(cluster)
        self._recipe.other_squares = self.tables.squares

    def _decisions(self, command: UpdateBlock, ranks: Sequence[int]) -> tuple[bool, float, float | None]:
        skipped, factor = self._recipe.decisions(command)
        return skipped, factor, self._recipe.plan(command.step).groups[0].learning_rate


def variant_of(seed: int) -> str:
    return VARIANTS[seed % len(VARIANTS)]


def draw_tables_case(seed: int, *, nodes: int | None = None) -> Case:
    """Return the seed's case. The variant that moves replicas needs a spare node, so it gets at least two."""
    return draw_system_case(seed, nodes=max(2, nodes or 4) if variant_of(seed) == RESHAPED else nodes)


def run_tables_case(case: Case) -> Report:
    """Run the tables workload. The same case always gives the same report and trace hash."""
    variant, seed, load_ms = variant_of(case.seed), case.seed, case.options.load_ms
    if variant == RECIPE:
        return run_load(case, RecipeTableLoad(seed=seed, load_ms=load_ms))
    mode = Mode.ELASTIC if variant == ELASTIC else Mode.FIXED
    load = TableLoad(seed=seed, load_ms=load_ms, mode=mode, changing=variant == CHANGING, reshaped=variant == RESHAPED)
    return run_load(case, load, spare=variant == RESHAPED)
