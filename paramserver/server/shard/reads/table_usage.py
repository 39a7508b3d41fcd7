"""Reports the size and counters of the embedding table rows that a replica stores."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator

from paramserver.server.shard.machine.state import Shard
from paramserver.server.shard.machine.tables.alarms import is_full
from paramserver.server.shard.machine.tables.shard import TableShard
from paramserver.v1 import paramserver_pb2 as pb

TABLES_MAX = 1024
"""The maximum number of tables reported per group. It limits the size of a status and the number of metric series."""


def table_states(shards: Iterable[Shard]) -> Iterator[pb.TableState]:
    """Yield the state of each table, starting with the newest model."""
    newest = sorted((one for one in shards if isinstance(one, TableShard)), key=lambda one: -one.info.create.model)
    return itertools.islice(itertools.chain.from_iterable(map(_states, newest)), TABLES_MAX)


def _states(shard: TableShard) -> Iterator[pb.TableState]:
    create = shard.info.create
    for table, store in zip(create.spec.tables, shard.stores, strict=True):
        counters = store.counters
        yield pb.TableState(
            model=create.model,
            model_name=create.spec.name,
            table=table.name,
            max_rows=table.max_rows,
            rows=counters.rows,
            memory_bytes=store.memory_bytes,
            admitted=counters.admitted,
            evicted=counters.evicted,
            rejected=counters.rejected,
            filtered=counters.filtered,
            full=is_full(create, store),
            other_parts=create.parts - 1,
            members=[
                pb.MemberState(table=one.name, max_rows=one.max_rows, rows=rows)
                for one, rows in zip(table.members, store.arrays.member_rows.tolist(), strict=True)
                if table.shared
            ],
        )
