"""Divides a model's blocks (fixed-size slices of its parameters) into shards, and assigns each shard to a data group.

The shards cover every block exactly once and are ordered by their first block. Each group gets at most one shard.

The result depends only on the metadata group's log and uses only integers, so every replica computes the same shards.
The command that creates a model records its `ShardingRule`, so replaying an old log gives the original shards.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import IntEnum

from paramserver.consensus.core.interface import GroupId
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec
from paramserver.server.catalogue.state import ModelId, ModelRecord, ShardRecord


class ShardingRule(IntEnum):
    """How blocks are assigned to groups. The command that creates a model names the rule."""

    EVEN = 0
    """Use contiguous ranges of nearly equal length, regardless of what the groups already hold."""
    BY_BYTES = 1
    """Use contiguous ranges that even out the groups' total bytes, including those of other models."""
    STRIPES = 2
    """Assign the blocks round-robin, so that a backward pass keeps every server's link busy. A model with at most one
    block per group is placed as by BY_BYTES.
    """


def place(
    rule: ShardingRule, spec: ModelSpec, model: ModelId, held: Mapping[GroupId, int], chosen: Collection[GroupId] = ()
) -> tuple[ShardRecord, ...]:
    """Return the shards of a new model. `held` maps each data group to the bytes of weights that it already holds.

    The model uses only the `chosen` groups, or all groups if it names none of them. The rows of embedding tables are
    divided over all groups that it may use, so a model with tables has a shard even in a group that gets no blocks. The
    i-th shard stores part i of the tables.
    """
    held = {group: size for group, size in held.items() if group in chosen} or held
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
    """Return the bytes of weights in each group. Each step pushes, logs and pulls that many bytes."""
    held = dict.fromkeys(groups, 0)
    for model in models:
        add(held, model)
    return held


def add(held: dict[GroupId, int], model: ModelRecord, *, sign: int = 1) -> None:
    """Add the model's bytes to `held`, or subtract them if `sign` is -1."""
    layout = Layout(model.spec)
    for shard in model.shards:
        held[shard.group] = held.get(shard.group, 0) + sign * shard_bytes(layout, shard)


def shard_bytes(layout: Layout, shard: ShardRecord) -> int:
    """Return the size of the shard's weights in fp32."""
    return 4 * layout.elements_in(shard.numbers)


def _even(spec: ModelSpec, model: ModelId, groups: tuple[GroupId, ...]) -> tuple[ShardRecord, ...]:
    """Split the blocks evenly. The first group depends on the model's id, so that small models use different groups."""
    blocks = Layout(spec).blocks
    used = min(len(groups), blocks)
    bounds = [blocks * i // used for i in range(used + 1)]
    return tuple(
        ShardRecord(groups[(i + model - 1) % len(groups)], bounds[i], bounds[i + 1] - bounds[i]) for i in range(used)
    )


def _stripes(spec: ModelSpec, model: ModelId, held: Mapping[GroupId, int]) -> tuple[ShardRecord, ...]:
    """Assign the blocks round-robin. The first shards may have an extra block, so they go to the emptiest groups."""
    blocks, groups = Layout(spec).blocks, tuple(held)
    stride = len(groups)
    ordered = sorted((groups[(i + model - 1) % stride] for i in range(stride)), key=held.__getitem__)
    return tuple(
        ShardRecord(group, first, len(range(first, blocks, stride)), stride) for first, group in enumerate(ordered)
    )


def _by_bytes(spec: ModelSpec, model: ModelId, held: Mapping[GroupId, int]) -> tuple[ShardRecord, ...]:
    layout, groups = Layout(spec), tuple(held)
    size = layout.block_bytes(0)
    # Rotate by the model's id, so that ties between equally loaded groups are broken differently each time.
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
    """Return how many blocks of `size` bytes each group gets, so that the fullest group holds as little as possible.

    For example, with `held` = [0, 20, 50] and four blocks of 10 bytes, the result is [3, 1, 0].
    """

    def below(level: int) -> list[int]:
        return [max(0, level - one) // size for one in held]

    low, high = min(held), max(held) + blocks * size
    while low < high:  # Binary search for the highest byte total (level) to which the blocks can fill the groups.
        middle = (low + high + 1) // 2
        if sum(below(middle)) <= blocks:
            low = middle
        else:
            high = middle - 1
    counts = below(low)
    # Fewer blocks than groups remain. Give each remaining block to the emptiest group.
    for _ in range(blocks - sum(counts)):
        lowest = min(range(len(held)), key=lambda i: held[i] + counts[i] * size)
        counts[lowest] += 1
    return counts
