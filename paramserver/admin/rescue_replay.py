"""Replays a data group's log for a rescue. It records what changed each model, and stops models at given limits."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import field, replace
from itertools import groupby
from typing import Any, NamedTuple

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Entry
from paramserver.model.clocks import Clocks
from paramserver.server.shard.machine.batches import PushBatch, split_batch
from paramserver.server.shard.machine.commands import (
    ApplyStaged,
    Command,
    EditRows,
    Edits,
    SetRate,
    UpdateBlock,
    encode,
)
from paramserver.server.shard.machine.errors import MalformedCommand
from paramserver.server.shard.machine.kinds import decode
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.rank_values import PutState
from paramserver.server.shard.machine.results import BlockResults, RejectedRows, Updated
from paramserver.server.shard.machine.runs import split_run
from paramserver.server.shard.machine.tables.shard import TableShard


class Push(NamedTuple):
    """A push that one block of an asynchronous model has applied."""

    block: int
    rank: int
    step: int


class Edit(NamedTuple):
    """A write or deletion of rows, and the version of the part that applied it."""

    edit_id: bytes
    version: int


@dataclass(slots=True)
class ShardHistory:
    """The edits in a shard's snapshot, which a rescue cannot leave out, and the changes in its log, in order."""

    snapshot_edits: Edits = field(default_factory=Edits)
    changes: list[Push | Edit] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Limit:
    """Where the replay of a model stops."""

    step: int
    """The version to save. For an asynchronous model, it is the lowest version of any block."""
    changes: Mapping[int, int] = field(default_factory=dict)
    """The number of `ShardHistory.changes` to apply, for each group that has more of them."""
    clocks: Clocks = ()
    """For an asynchronous model, the step at which each rank resumes."""

    def step_of(self, rank: int) -> int:
        return self.clocks[rank] if rank < len(self.clocks) else self.step


class ReplayedGroup(ShardMachine):
    """A data group's state machine that ignores the commands beyond `limits`, which is keyed by model id."""

    def __init__(self, group: int, limits: Mapping[int, Limit]) -> None:
        super().__init__(group)
        self._limits = limits
        self.histories: defaultdict[int, ShardHistory] = defaultdict(ShardHistory)

    def restore(self, chunks: Iterator[memoryview]) -> None:
        super().restore(chunks)
        for model, shard in self.shards.items():
            if isinstance(shard, TableShard):
                self.histories[model].snapshot_edits = shard.edits

    def apply(self, entry: Entry) -> Any:
        try:
            command = decode(entry.payload)
        except MalformedCommand:
            return None
        if isinstance(command, PushBatch):
            return self._apply_separately(entry)
        shard = self.shards.get(command.model)
        if shard and isinstance(command, UpdateBlock) and len(blocks := split_run(shard.info, command)) > 1:
            # A limit counts the changes of single blocks, so it can lie within a run.
            return [self.apply(replace(entry, payload=encode(one))) for one in blocks]
        if self._is_beyond_limit(command):
            return None
        edits_before = self._edits(command.model)
        result = super().apply(entry)
        changes = self.histories[command.model].changes
        if isinstance(command, EditRows) and (edits := self._edits(command.model)).count > edits_before.count:
            changes.append(Edit(command.edit_id, edits.version))
        for one in result.results if isinstance(result, BlockResults) else (result,):
            if isinstance(one, Updated) and self._is_asynchronous(one.model):
                changes.append(Push(one.block, one.contributors.bit_length() - 1, one.step))
        return result

    def _apply_separately(self, batch: Entry) -> list[Any]:
        """Apply the commands of a batch one by one, because a limit can lie between two of its pushes.

        As on the servers, a bundle's rows come first, and its other blocks are omitted if they do not fit (T14).
        """
        results = []
        commands = [(decode(payload), payload) for payload in split_batch(batch.payload)]
        for _, bundle in groupby(commands, lambda one: getattr(one[0], "contributors", None)):
            for _, payload in sorted(bundle, key=lambda one: -getattr(one[0], "block", 0)):
                results.append(self.apply(replace(batch, payload=payload)))
                if isinstance(results[-1], RejectedRows) and self._is_asynchronous(results[-1].model):
                    break
        return results

    def has_passed(self, model: int, limit: Limit) -> bool:
        """Return whether a replay with this limit would give the model another state."""
        if (shard := self.shards.get(model)) is None:
            return False
        if self.group in limit.changes or any(one.step > limit.step_of(one.rank) for one in shard.values.records):
            return True
        return not limit.clocks and shard.highest_version > limit.step

    def _is_asynchronous(self, model: int) -> bool:
        return self.shards[model].info.create.spec.mode.asynchronous

    def _edits(self, model: int) -> Edits:
        shard = self.shards.get(model)
        return shard.edits if isinstance(shard, TableShard) else Edits()

    def _is_beyond_limit(self, command: Command) -> bool:
        if (limit := self._limits.get(command.model)) is None:
            return False
        has_all_changes = len(self.histories[command.model].changes) == limit.changes.get(self.group)
        match command:
            case PutState():
                return command.step > limit.step_of(command.rank)
            case EditRows():
                return has_all_changes
            case UpdateBlock() | ApplyStaged():
                return has_all_changes if limit.clocks else command.step >= limit.step
            case SetRate():  # Only in an asynchronous model, a rate takes effect on arrival instead of at a step.
                return has_all_changes and bool(limit.clocks)
        return False
