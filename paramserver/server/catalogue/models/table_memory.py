"""Rejects a new model whose tables could not fit in the memory of a node once they are full.

The check is made before the model is proposed, from what the nodes report, so it is no part of the replicated state.
"""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.server.catalogue.placement.observations import Survey
from paramserver.wire.errors import Reason, Refusal
from paramserver.wire.spec import ModelSpec
from paramserver.wire.tables.spec import TableSpec


def check_memory(spec: ModelSpec, others: Iterable[ModelSpec], survey: Survey, groups: int) -> None:
    """`others`: the cluster's models. `groups`: the number of data groups. Raises `Refusal`."""
    existing = [table for other in others if other.name != spec.name for table in other.tables]
    for node, capacity in sorted(survey.memory.items()):
        hosted = sum(node in observed.nodes for group, observed in survey.groups.items() if group)
        sizes = {table.name: _bytes(table, hosted, groups) for table in spec.tables}
        needed, taken = sum(sizes.values()), sum(_bytes(table, hosted, groups) for table in existing)
        if 0 < capacity < needed + taken:
            largest = max(spec.tables, key=lambda table: sizes[table.name])
            reserved = f", of which the tables of other models may take {_gb(taken)}" if taken else ""
            raise Refusal(
                Reason.INVALID,
                f"table {largest.name!r} with max_rows={largest.max_rows} does not fit in memory: when full, the "
                f"tables of model {spec.name!r} need {_gb(needed)} on node {node}, which has {_gb(capacity)}"
                f"{reserved}",
                field="max_rows",
                hint="lower max_rows or dim, use rowwise_adagrad, delete other models, or add nodes or memory",
            )


def _bytes(table: TableSpec, hosted: int, groups: int) -> int:
    """The most that a node with replicas of `hosted` groups stores of the table."""
    return table.memory_bytes(range(min(table.buckets, hosted * len(table.part(0, groups)))))


def _gb(size: int) -> str:
    return f"{size / 1e9:,.1f} GB"
