"""Splits the update of a run into the updates of its blocks (S30 runs-are-blocks).

A run is a sequence of blocks that are consecutive in a shard. The leader sums and logs it as one command. The block
remains the unit of state, so the result does not depend on how a leader has divided a step into runs.
"""

from __future__ import annotations

from paramserver.numerics.codecs import sliced
from paramserver.server.shard.machine.commands import GroupedFields, UpdateBlock
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.masks import split_absent


def split_run(info: ShardInfo, run: UpdateBlock) -> list[UpdateBlock]:
    """Return one command per block. Their values are views of the run's values.

    A run that does not match the shard's blocks is returned as it is, and the state machine rejects it.
    """
    if run.blocks == 1 or run.block not in info.numbers:
        return [run]
    first = info.numbers.index(run.block)
    blocks, starts = info.numbers[first : first + run.blocks], info.starts
    if len(blocks) != run.blocks or run.elements != starts[first + run.blocks] - starts[first]:
        return [run]
    fields = [run.grouped] * run.blocks
    if (grouped := run.grouped) is not None and grouped.absent:
        # Without parameter groups, a block that has all its tensors and no plan has no additional fields.
        always = grouped.plan or info.create.spec.param_groups
        fields = [
            GroupedFields(grouped.plan, mask, grouped.norm) if mask or always else None
            for mask in split_absent(info.layout, blocks, grouped.absent)
        ]
    commands, stop = [], 0
    for block, elements, grouped in zip(blocks, info.elements[first : first + run.blocks], fields, strict=True):
        start, stop = stop, stop + elements
        commands.append(
            UpdateBlock(
                model=run.model,
                generation=run.generation,
                view=run.view,
                block=block,
                step=run.step,
                kind=run.kind,
                contributors=run.contributors,
                count=run.count,
                elements=elements,
                codec=run.codec,
                learning_rate=run.learning_rate,
                values=None if run.values is None else sliced(run.values, slice(start, stop)),
                grouped=grouped,
                staged=run.staged,
            )
        )
    return commands
