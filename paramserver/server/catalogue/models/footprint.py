"""Computes the memory and disk that models need in each data group, and checks that a new model fits on every node.

The figures are derived from the models' specs. They therefore assume that every embedding table is full, and include
models whose values have not arrived yet. The check uses the sizes that the nodes report, and runs before the model is
proposed. It is not part of the replicated state machine.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Set

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime.policies.disk_budget import volume_bytes_min
from paramserver.model.layout import Layout
from paramserver.model.spec import Mode, ModelSpec
from paramserver.numerics.types import FLOAT
from paramserver.server.catalogue.placement.observations import Survey
from paramserver.server.catalogue.state import ModelId, ModelRecord, ShardRecord

PROCESS_BYTES = 150 * 10**6
"""The memory that a server uses without any models."""
WORKING_COPIES = 3
"""The number of copies of each parameter: the current weights, the previous weights and the summed gradients."""


@dataclass(frozen=True, slots=True)
class Footprint:
    """The bytes that a model needs in one replica of each group."""

    dense: Counter[GroupId]
    tables: Counter[GroupId]
    dense_on_disk: Counter[GroupId]
    """The part of `dense` that a snapshot contains, which excludes the summed gradients."""


def dense_copies(spec: ModelSpec) -> int:
    """Return the number of float32 values per trained parameter, including the optimizer state."""
    if spec.mode is Mode.PUBLISHED:
        return 1
    return WORKING_COPIES + max(len(optimizer.slots) for optimizer in (spec.optimizer, *spec.param_groups))


def footprint(spec: ModelSpec, shards: tuple[ShardRecord, ...]) -> Footprint:
    layout, found = Layout(spec), Footprint(Counter(), Counter(), Counter())
    for part, shard in enumerate(shards):
        weights = layout.elements_in(shard.numbers) * FLOAT.itemsize
        found.dense[shard.group] = weights * dense_copies(spec)
        found.dense_on_disk[shard.group] = weights * max(1, dense_copies(spec) - 1)
        found.tables[shard.group] = sum(table.memory_bytes(table.part(part, len(shards))) for table in spec.tables)
    return found


class Footprints:
    """Caches the footprint of each model, because a cluster may have a thousand models."""

    def __init__(self) -> None:
        self._known: dict[ModelId, tuple[ModelSpec, Footprint]] = {}

    def total(self, models: Iterable[ModelRecord], *, replaced: ModelId = 0, on_disk: bool = False) -> Counter[GroupId]:
        """Return the bytes that one replica of each group needs, excluding the tables of model `replaced`."""
        known, self._known = self._known, {}
        total: Counter[GroupId] = Counter()
        for model in models:
            if model.spec.mode is Mode.PUBLISHED and not model.holds_version:
                # This record only lists the published versions. Each version is stored as a separate model, which this
                # loop counts on its own.
                continue
            entry = known.get(model.model)
            if entry is None or entry[0] is not model.spec:
                entry = model.spec, footprint(model.spec, model.shards)
            self._known[model.model] = entry
            total.update(entry[1].dense_on_disk if on_disk else entry[1].dense)
            total.update(entry[1].tables if model.model != replaced else ())
        return total


def check_memory(
    spec: ModelSpec,
    new: Footprint,
    others: Mapping[GroupId, int],
    hosted: Mapping[NodeId, Iterable[GroupId]],
    capacities: Mapping[NodeId, int],
) -> None:
    """Raise `Refusal` if a node cannot hold the new model. `others` gives the bytes that the other models need in each
    group. A node with a capacity of 0 has not reported its memory, and is not checked.
    """
    for node, capacity in sorted(capacities.items()):
        dense, tables, taken = (
            sum(sizes.get(group, 0) for group in hosted.get(node, ())) for sizes in (new.dense, new.tables, others)
        )
        if not dense + tables or not 0 < capacity < PROCESS_BYTES + taken + dense + tables:
            continue
        reserved = f", of which other models may take {gigabytes(taken)}" if taken else ""
        sizes = f"{gigabytes(dense + tables)} on node {node}, which has {gigabytes(capacity)}{reserved}"
        grow = "delete other models, add memory, or add nodes and run paramserver rebalance (see paramserver plan)"
        if dense > tables:
            message = (
                f"model {spec.name!r} does not fit in memory: its {spec.parameters:,} parameters, at "
                f"{FLOAT.itemsize * dense_copies(spec)} bytes each, need {sizes}"
            )
            raise Refusal(Reason.INVALID, message, field="tensors", hint=grow)
        largest = max(spec.tables, key=lambda table: table.memory_bytes())
        raise Refusal(
            Reason.INVALID,
            f"table {largest.name!r} with max_rows={largest.max_rows} does not fit in memory: when its tables are "
            f"full, model {spec.name!r} needs {sizes}",
            field="max_rows",
            hint=f"lower max_rows or dim, use rowwise_adagrad, {grow}",
        )


def check_copy(
    spec: ModelSpec,
    new: Footprint,
    rows: Mapping[GroupId, int],
    others: Mapping[GroupId, int],
    hosted: Mapping[NodeId, Iterable[GroupId]],
    capacities: Mapping[NodeId, int],
) -> None:
    """Raise `Refusal` if a node cannot hold a model's present rows and their copy at the same time.

    `rows` gives the bytes of those rows in each group. The other arguments are those of `check_memory`.
    """
    filled = sum(rows.values()) / new.tables.total()
    for node, capacity in sorted(capacities.items()):
        groups = hosted.get(node, ())
        present, limit, dense, taken = (
            sum(sizes.get(group, 0) for group in groups) for sizes in (rows, new.tables, new.dense, others)
        )
        needed = PROCESS_BYTES + taken + dense + present + round(filled * limit)
        if limit and 0 < capacity < needed:
            raise Refusal(
                Reason.INVALID,
                f"a copy of model {spec.name!r} does not fit in memory: with both copies of its rows, node {node} "
                f"needs {gigabytes(needed)} and has {gigabytes(capacity)}",
                hint="add memory or nodes, or else save a checkpoint, delete the model and load the checkpoint",
            )


def check_disk(
    spec: ModelSpec,
    new: Footprint,
    others: Mapping[GroupId, int],
    hosted: Mapping[NodeId, Iterable[GroupId]],
    survey: Survey,
) -> None:
    """Like `check_memory`, but for the snapshots and the log. `others` gives the other models' bytes in a snapshot.

    A volume that is too small is always an error. A node whose space other files have taken is like a dead node: the
    model is rejected only if one of its groups needs that node for a majority. Unfit nodes are not checked.
    """
    stored = new.dense_on_disk + new.tables
    usable = {node: volume for node, volume in sorted(survey.volumes.items()) if node not in survey.unfit}

    def total(sizes: Mapping[GroupId, int], node: NodeId) -> int:
        return sum(sizes.get(group, 0) for group in hosted.get(node, ()))

    needed = {node: volume_bytes_min(total(stored, node) + total(others, node)) for node in usable}
    short = [node for node, volume in usable.items() if total(stored, node) and 0 < volume < needed[node]]
    with_room = usable.keys() - set(short)
    for node in short:
        too_small = survey.volume_sizes.get(node, 0) < needed[node]
        groups = [group for group in hosted[node] if stored[group]]
        if too_small or not all(_has_majority(group, hosted, with_room) for group in groups):
            raise _no_room(spec, new, node, total(stored, node), total(others, node), usable[node])


def _has_majority(group: GroupId, hosted: Mapping[NodeId, Iterable[GroupId]], nodes: Set[NodeId]) -> bool:
    hosts = {node for node, groups in hosted.items() if group in groups}
    return 2 * len(hosts & nodes) > len(hosts)


def _no_room(spec: ModelSpec, new: Footprint, node: NodeId, own: int, taken: int, volume: int) -> Refusal:
    state = f"its state of {gigabytes(own)}{' (with full tables)' if spec.tables else ''}"
    state += f" and {gigabytes(taken)} of other models" if taken else ""
    return Refusal(
        Reason.INVALID,
        f"model {spec.name!r} does not fit on disk: node {node} needs {gigabytes(volume_bytes_min(own + taken))} for "
        f"the snapshots and log of {state}, but its data directory has room for {gigabytes(volume)}",
        field="max_rows" if new.tables.total() > new.dense_on_disk.total() else "tensors",
        hint=f"{'lower max_rows, ' if spec.tables else ''}enlarge the volume, delete other models, or add nodes "
        "and run paramserver rebalance (see paramserver plan)",
    )


def gigabytes(size: int) -> str:
    return f"{size / 1e9:,.{1 if size >= 10**9 else 2}f} GB"
