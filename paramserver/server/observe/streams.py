"""Finds the offsets that `Model.stream` has stored with a model, for the metrics."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from paramserver.server.shard.machine.state import Shard
from paramserver.wire import offsets
from paramserver.wire.offsets import OFFSETS_KEY, Progress
from paramserver.wire.records import POSITION_KEY

PARTITION_SERIES_MAX = 1024
"""The most partitions, over all models, that get their own series."""


def progress_by_model(shards: Iterable[Shard], names: Mapping[int, str]) -> dict[str, Progress]:
    """Return the progress of each named model whose first block is here. A batch counts once that block has it."""
    found = {}
    for shard in shards:
        create, block = shard.info.create, shard.block_versions[0]
        newest = [own[-1] for key in (POSITION_KEY, OFFSETS_KEY) for own in shard.values.tracked.get(key, {}).values()]
        if newest and create.model in names and shard.info.is_open:
            progress = offsets.total(newest, block.clocks or (block.version,) * create.spec.ranks)
            if progress.source:
                found[names[create.model]] = progress
    return found
