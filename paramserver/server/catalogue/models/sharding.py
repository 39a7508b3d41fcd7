"""Cuts a model's blocks into shards, and assigns them to groups.

Invariants: shards cover every block once, in the order of their first blocks, and a group gets at most one. The
result depends on group 0's log alone, and uses integers only, so every replica of group 0 computes the same. A command
names its rule, so a log that is read again gives the same shards. Must not know: nodes, where leaders are.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import IntEnum

from paramserver.consensus.core.interface import GroupId
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec
from paramserver.server.catalogue.state import ModelId, ModelRecord, ShardRecord


class ShardingRule(IntEnum):
    """How shards are assigned, as the command that creates a model says."""

    EVEN = 0
    """Ranges of nearly equal length, regardless of what the groups hold already."""
    BY_BYTES = 1
    """So that the groups hold equal bytes, as far as whole blocks allow, other models included."""
    STRIPES = 2
    """Consecutive blocks go to the groups in turn, so that a backward pass keeps every server's link busy. A model with
    at most one block per group is placed as by BY_BYTES."""


def place(rule: ShardingRule, spec: ModelSpec, model: ModelId, held: Mapping[GroupId, int]) -> tuple[ShardRecord, ...]:
    """The shards of a new model over the groups in `held`, which hold so many bytes of weights. A model with tables
    has a shard in every group, and the position of a shard is the number of its part of the tables."""
    shards = _of_blocks(rule, spec, model, held) if spec.tensors else ()
    if not spec.tables:
        return shards
    groups, used, end = tuple(held), {shard.group for shard in shards}, Layout(spec).blocks
    rotated = (groups[(i + model - 1) % len(groups)] for i in range(len(groups)))
    return (*shards, *(ShardRecord(group, end, 0) for group in rotated if group not in used))


def _of_blocks(
    rule: ShardingRule, spec: ModelSpec, model: ModelId, held: Mapping[GroupId, int]
) -> tuple[ShardRecord, ...]:
    match rule:
        case ShardingRule.EVEN:
            return _even(spec, model, tuple(held))
        case ShardingRule.BY_BYTES:
            return _by_bytes(spec, model, held)
        case ShardingRule.STRIPES:
            return _stripes(spec, model, held) if Layout(spec).blocks > len(held) else _by_bytes(spec, model, held)


def loads(groups: Iterable[GroupId], models: Iterable[ModelRecord]) -> dict[GroupId, int]:
    """Bytes of weights in each group. A step pushes, logs and pulls as many."""
    held = dict.fromkeys(groups, 0)
    for model in models:
        add(held, model)
    return held


def add(held: dict[GroupId, int], model: ModelRecord, *, sign: int = 1) -> None:
    """Add the model's bytes to `held`. `sign` -1: take them off."""
    layout = Layout(model.spec)
    for shard in model.shards:
        held[shard.group] = held.get(shard.group, 0) + sign * shard_bytes(layout, shard)


def shard_bytes(layout: Layout, shard: ShardRecord) -> int:
    """Of its weights, as fp32."""
    return 4 * layout.elements_in(shard.numbers)


def _even(spec: ModelSpec, model: ModelId, groups: tuple[GroupId, ...]) -> tuple[ShardRecord, ...]:
    """Rotated by the model's id, so that many small models don't all lie in the first group."""
    blocks = Layout(spec).blocks
    used = min(len(groups), blocks)
    bounds = [blocks * i // used for i in range(used + 1)]
    return tuple(
        ShardRecord(groups[(i + model - 1) % len(groups)], bounds[i], bounds[i + 1] - bounds[i]) for i in range(used)
    )


def _stripes(spec: ModelSpec, model: ModelId, held: Mapping[GroupId, int]) -> tuple[ShardRecord, ...]:
    """The first stripes may have one block more, so they go to the groups with the fewest bytes."""
    blocks, groups = Layout(spec).blocks, tuple(held)
    stride = len(groups)
    ordered = sorted((groups[(i + model - 1) % stride] for i in range(stride)), key=held.__getitem__)
    return tuple(
        ShardRecord(group, first, len(range(first, blocks, stride)), stride) for first, group in enumerate(ordered)
    )


def _by_bytes(spec: ModelSpec, model: ModelId, held: Mapping[GroupId, int]) -> tuple[ShardRecord, ...]:
    layout, groups = Layout(spec), tuple(held)
    size = layout.block_bytes(0)
    # Equally loaded groups take turns in going first.
    ordered = [groups[(i + model - 1) % len(groups)] for i in range(len(groups))]
    counts = _fill([held[group] for group in ordered], layout.blocks, size)
    after = {group: held[group] + count * size for group, count in zip(ordered, counts, strict=True)}
    taking = [(group, count) for group, count in zip(ordered, counts, strict=True) if count]
    shards: list[ShardRecord] = []
    first = 0
    # The last block may be short, so it goes to the group with the most bytes.
    for group, count in sorted(taking, key=lambda one: after[one[0]]):
        shards.append(ShardRecord(group, first, count))
        first += count
    return tuple(shards)


def _fill(held: list[int], blocks: int, size: int) -> list[int]:
    """How many blocks of `size` bytes each gets, so that the fullest is as low as can be: water poured over stairs."""

    def below(level: int) -> list[int]:
        return [max(0, level - one) // size for one in held]

    low, high = min(held), max(held) + blocks * size
    while low < high:  # the highest level that all blocks reach
        middle = (low + high + 1) // 2
        if sum(below(middle)) <= blocks:
            low = middle
        else:
            high = middle - 1
    counts = below(low)
    for _ in range(blocks - sum(counts)):  # fewer blocks than groups are left
        lowest = min(range(len(held)), key=lambda i: held[i] + counts[i] * size)
        counts[lowest] += 1
    return counts
