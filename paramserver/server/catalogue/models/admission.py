"""Finds room for a new model on the leader of the metadata group, before the leader proposes it."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import GroupId
from paramserver.model.spec import ModelSpec
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.models import table_groups
from paramserver.server.catalogue.models.footprint import (
    Footprint,
    Footprints,
    check_copy,
    check_disk,
    check_memory,
    footprint,
)
from paramserver.server.catalogue.models.sharding import ShardingRule
from paramserver.server.catalogue.placement.observations import Survey
from paramserver.server.catalogue.placement.planning import hosted
from paramserver.server.catalogue.state import ModelId, ShardRecord

UNCHECKED_BYTES = 16 * 10**6
"""Any server can hold this many bytes, so the checks are skipped while all models together are smaller."""
SURVEY_MS = 30_000
"""The memory check needs a *survey*, in which all nodes report their memory. For models without tables, a survey is
reused for this long. Without reuse, every published version would wait for its own survey, because each version is
stored as a new model. A survey can be slow, because it waits for dead nodes.
"""


class MemoryAdmission:
    """Rejects a model that would not fit in the memory or on the disk of a node, before the leader proposes it."""

    def __init__(
        self, machine: CatalogueMachine, survey: Callable[[], Awaitable[Survey]], now_ms: Callable[[], int]
    ) -> None:
        self._machine = machine
        self._survey = survey
        self._now_ms = now_ms
        self._footprints = Footprints()
        self._last: tuple[int, int, Survey] | None = None
        """The last survey, as (version of the node list, time in ms, survey)."""

    async def check(self, spec: ModelSpec, shards: tuple[ShardRecord, ...], *, grows: bool = False) -> None:
        """Raise `Refusal` if the model would not fit in the memory or on the disk of some node.

        When a checkpoint replaces a model of the same name, the old model stays in memory until the new one is open, so
        the check includes both. With `grows`, `spec` describes the existing model with higher row limits, so the check
        includes that model only once.
        """
        new, directory = footprint(spec, shards), self._machine.placement.directory
        if not spec.tables:
            if new.dense.total() + self._others(spec, grows=grows).total() <= UNCHECKED_BYTES:
                return
            if self._last is not None:
                last_directory, at_ms, survey = self._last
                if last_directory == directory and self._now_ms() - at_ms < SURVEY_MS:
                    # If the model does not fit according to the cached survey, take a new survey. A node may have more
                    # memory by now.
                    with contextlib.suppress(Refusal):
                        self._check(spec, new, survey, grows=grows)
                        return
        survey = await self._survey()
        self._last = directory, self._now_ms(), survey
        self._check(spec, new, survey, grows=grows)

    async def place_tables(
        self,
        spec: ModelSpec,
        rule: ShardingRule,
        parts: int,
        shifted: Callable[[int], ModelSpec],
        *,
        copy_of: ModelId = 0,
    ) -> tuple[ModelSpec, tuple[GroupId, ...]]:
        """Return the spec and the groups of a new model with tables. Raises `Refusal` if it fits nowhere.

        The model gets `parts` groups, or the usual number if that is 0. It gets more if it does not fit otherwise.
        `shifted` returns the spec for a number of parts. `copy_of` is the model whose rows the new one will receive.
        The groups are empty if the model takes them all, because every release understands that.
        """
        machine, survey = self._machine, await self._survey()
        layout = table_groups.staying_voters(machine.nodes, table_groups.layout_in(survey, machine.groups))
        reserved = self._others(spec)

        def placed(count: int) -> tuple[ModelSpec, tuple[GroupId, ...]]:
            new, groups = shifted(count), table_groups.choose(layout, reserved, count) if count < len(layout) else ()
            needed = footprint(new, machine.shards_for(new, rule, groups))
            self._check(new, needed, survey)
            if copy_of:
                rows = {group: survey.table_bytes.get((copy_of, group), 0) for group in layout}
                check_copy(new, needed, rows, reserved, hosted(machine.placement, survey), survey.memory)
            return new, groups

        counts = table_groups.part_counts(spec, layout, machine.placement.replica_count)
        *fewer, most = [parts, *(count for count in counts if count > parts)] if 0 < parts <= len(layout) else counts
        for count in fewer:
            with contextlib.suppress(Refusal):
                return placed(count)
        return placed(most)

    def _others(self, spec: ModelSpec, *, grows: bool = False, on_disk: bool = False) -> Counter[GroupId]:
        """Return the bytes that each group needs alongside the new model."""
        old, models = self._machine.named(spec.name), self._machine.models.values()
        others = [one for one in models if one.spec.name != spec.name or (one is old and not grows)]
        return self._footprints.total(others, replaced=old.model if old is not None else 0, on_disk=on_disk)

    def _check(self, spec: ModelSpec, new: Footprint, survey: Survey, *, grows: bool = False) -> None:
        places, others = hosted(self._machine.placement, survey), self._others(spec, grows=grows)
        check_memory(spec, new, others, places, survey.memory)
        if new.dense.total() + new.tables.total() + others.total() > UNCHECKED_BYTES:
            check_disk(spec, new, self._others(spec, grows=grows, on_disk=True), places, survey)
