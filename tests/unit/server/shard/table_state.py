"""A shard with one dense block and a table, and the frames and log that train it.

`python -m tests.unit.server.shard.table_state` writes the files in `tests/compat`.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.numerics.optimizers import sgd
from paramserver.numerics.tables.batches import summed
from paramserver.numerics.tables.keys import distinct, hashed
from paramserver.numerics.tables.pages import Page
from paramserver.numerics.tables.spec import TableSpec
from paramserver.server.reads.copying import ReadyPart, copy_rows
from paramserver.server.shard.machine.commands import LoadRows, ReviseTables
from paramserver.wire.table_frames import cut, pack
from tests.push_frames import PushFrame
from tests.unit.server.shard.kit import EPOCH, MODEL, Log, Node, Rank, as_entry, model_spec, opening_commands

COMPAT = Path(__file__).resolve().parents[3] / "compat"
TABLE = TableSpec(64, sgd(1.0), max_rows=100, init_scale=0.0, buckets=2).named("ids")
SPEC = replace(model_spec(ranks=1, blocks=1), tables=(TABLE,))
PART = 1
KEYS = np.arange(40)
"""The gradients of these keys fill three frames and three log entries."""


def load_command(key: int, value: float, epoch: int = EPOCH) -> LoadRows:
    page = Page(hashed(np.array([key])), np.zeros(1, np.int64), np.full((1, TABLE.dim), value, np.float32))
    return LoadRows(model=MODEL, generation=1, epoch=epoch, table=0, page=page.encode())


def opened_log(*loads: LoadRows) -> Log:
    create, *rest = opening_commands(SPEC)
    log = Log()
    log.add(replace(create, part=0, parts=1), *loads, *rest)
    return log


def leading(log: Log | None = None, **options) -> Node:
    node = Node(log or opened_log(), **options)
    node.lead()
    return node


def row_frames(step: int, value: float = 1.0) -> list[PushFrame]:
    batch = summed(TABLE, distinct(KEYS), np.full((len(KEYS), TABLE.dim), value, np.float32))
    pieces = [piece.data for piece in cut(pack([batch]), SPEC.block_bytes)]
    return [
        PushFrame(block=PART, step=step, payload=piece, crc=crc32c(piece), more=piece is not pieces[-1])
        for piece in pieces
    ]


def push(rank: Rank, step: int, frames: list[PushFrame] | None = None) -> None:
    rank.push(step, 0)
    for frame in frames or row_frames(step):
        rank.send(frame)


def values(node: Node, keys=KEYS, version: int | None = None) -> set[float] | None:
    shard = node.machine.shards[MODEL]
    part = ReadyPart(shard, shard.block_versions[-1].version if version is None else version, age_ms=0, applied=0)
    hashes = distinct(np.array(keys)).hashes
    rows = copy_rows([part], [(0, hashes)], 4 * shard.stores[0].spec.dim * len(hashes), may_wait=True)
    if isinstance(rows, Refusal):
        assert rows.reason is Reason.GONE
        return None
    return set(rows.values.tolist())


def stored() -> Node:
    """Return a node that has loaded key 99 and applied one step, plus the first of the next step's three pieces."""
    node = leading(opened_log(load_command(99, 5.0)))
    rank = Rank(node, SPEC)
    push(rank, 0)
    node.settle()
    push(rank, 1)
    node.log.commit()
    node.apply(2)
    return node


def revised() -> Node:
    """Return the state of `stored` after `max_rows` was raised to 200."""
    node = Node(Log())
    node.machine.restore(iter([memoryview((COMPAT / "shard-6.snapshot").read_bytes())]))
    node.machine.apply(as_entry(ReviseTables(model=MODEL, generation=1, max_rows=(200,))))
    return node


if __name__ == "__main__":
    stored_node = stored()
    payloads = [bytes(entry.payload) for entry in stored_node.log.committed]
    (COMPAT / "shard-6.commands").write_bytes(
        b"".join(len(payload).to_bytes(4, "little") + payload for payload in payloads)
    )
    (COMPAT / "shard-10.snapshot").write_bytes(b"".join(map(bytes, stored_node.machine.snapshot())))
