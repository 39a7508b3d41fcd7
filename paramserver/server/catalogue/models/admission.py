"""Rejects a model that would not fit in the memory of a node, before the metadata group's leader proposes it."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable

from paramserver.common.errors import Refusal
from paramserver.model.spec import ModelSpec
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.models.footprint import Footprints, check_memory, footprint
from paramserver.server.catalogue.placement.observations import Survey
from paramserver.server.catalogue.placement.planning import hosted
from paramserver.server.catalogue.state import Shard

UNCHECKED_BYTES = 64 * 10**6
"""Every server can hold this much, so the nodes are not asked."""
SURVEY_MS = 30_000
"""How long a survey admits dense models. Each published version is a model, and a dead node delays every survey."""


class MemoryAdmission:
    def __init__(
        self, machine: CatalogueMachine, survey: Callable[[], Awaitable[Survey]], now_ms: Callable[[], int]
    ) -> None:
        self._machine = machine
        self._survey = survey
        self._now_ms = now_ms
        self._footprints = Footprints()
        self._last: tuple[int, int, Survey] | None = None
        """The version of the directory, the time, and the last survey."""

    async def check(self, spec: ModelSpec, shards: tuple[Shard, ...], *, grows: bool = False) -> None:
        """Raises `Refusal`. A model of the same name stays in memory until the new one is open, unless it `grows`."""
        new, machine = footprint(spec, shards), self._machine

        def others() -> dict[int, int]:
            old = machine.named(spec.name)
            models = [
                one for one in machine.models.values() if one.spec.name != spec.name or (one is old and not grows)
            ]
            return self._footprints.total(models, replaced=old.model if old is not None else 0)

        def check(survey: Survey) -> None:
            check_memory(spec, new, others(), hosted(machine.placement, survey), survey.memory)

        if not spec.tables:
            if new.dense.total() + sum(others().values()) <= UNCHECKED_BYTES:
                return
            if self._last is not None:
                directory, at_ms, survey = self._last
                if directory == machine.placement.directory and self._now_ms() - at_ms < SURVEY_MS:
                    with contextlib.suppress(Refusal):  # A node may have been restarted with more memory.
                        check(survey)
                        return
        directory, survey = machine.placement.directory, await self._survey()
        self._last = directory, self._now_ms(), survey
        check(survey)
