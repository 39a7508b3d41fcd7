"""If a piece of a table update is logged twice, its gradients are doubled."""

import numpy as np
import pytest

from paramserver.server.shard.machine.commands import UpdateBlock
from paramserver.server.shard.machine.tables.commands import UpdateRows
from paramserver.server.shard.machine.tables.shard import TableShard
from paramserver.wire.table_frames import joined, unpack

NAME = "piece_applied_twice"
HAZARD = "31: a piece of a table's update that a new leader logs again is applied twice (T2)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_tables.py::test_a_piece_that_a_new_leader_logs_again_counts_once",
    "tests/unit/server/shard/test_shard_tables.py::test_pieces_are_applied_atomically_in_any_order",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    read_push, read_rows = TableShard.read_push, TableShard.read_rows
    repeated: dict[TableShard, UpdateRows] = {}

    def remember_repeats(self: TableShard, index: int, command: UpdateBlock):
        if isinstance(command, UpdateRows) and any(kept.piece == command.piece for kept in self._kept_pieces()):
            repeated[self] = command
        return read_push(self, index, command)

    def add_repeats(self: TableShard, command: UpdateRows, rows: list[memoryview]):
        again = repeated.pop(self, None)
        if again is not None and again.update_id == command.update_id:
            copy = np.array(joined(rows))
            batches = unpack(self.info.create.spec.tables, self._buckets, copy.data)
            start = copy.ctypes.data + again.piece * self.info.create.spec.block_bytes
            for flat in (batch.gradients.reshape(-1) for batch in batches if batch is not None):
                first = (start - flat.ctypes.data) // 4
                flat[max(first, 0) : max(first + len(again.rows) // 4, 0)] *= 2
            rows = [copy.data]
        return read_rows(self, command, rows)

    monkeypatch.setattr(TableShard, "read_push", remember_repeats)
    monkeypatch.setattr(TableShard, "read_rows", add_repeats)
