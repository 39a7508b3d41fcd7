"""The alarm of a table that has stopped admitting rows."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from paramserver.server.shard.state import Shard
from paramserver.server.table.shard import TableShard


def full_tables(shards: Iterable[Shard]) -> Iterator[str]:
    """One line per table that is full in one of these shards and has turned keys away."""
    full: dict[tuple[str, str], int] = {}
    for shard in shards:
        if isinstance(shard, TableShard):
            spec = shard.info.create.spec
            for table, store in zip(spec.tables, shard.stores, strict=True):
                if store.full and store.counters.rejected:
                    full[spec.name, table.name] = table.max_rows
    for (model, name), max_rows in full.items():
        yield (
            f"table {name!r} of model {model!r} is full (max_rows={max_rows}): training continues, but new keys keep "
            "their initial values; use a model with a larger max_rows, or with admit_after or expire_after_steps"
        )
