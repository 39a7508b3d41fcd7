"""Watches the nodes on the leader of the metadata group (group 0), and starts the repairs that `healing.py` chooses.

The absences and the moves are recorded in group 0, so the next leader continues where this one stops.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

from paramserver.common.errors import Refusal
from paramserver.server.catalogue.placement import absences, healing
from paramserver.server.catalogue.placement.absences import Delays, Sample
from paramserver.server.catalogue.placement.administration import Administration
from paramserver.server.catalogue.placement.facts import Absences
from paramserver.server.catalogue.placement.healing import Repair
from paramserver.server.catalogue.placement.observations import Survey
from paramserver.server.catalogue.placement.records import Placement, Reshape
from paramserver.server.catalogue.sessions import CommandResult

log = logging.getLogger(__name__)

CHECK_S = 5.0
ALERT_CHECK_S = 1.0
"""The interval between checks at the start of a term, during repairs, and while some node has lagging voters."""
CHECKS_PER_DELAY = 4
"""With a short `--heal-after`, the intervals shrink so that this many checks fit into it."""


class Healer:
    """Heals during one term. `commit` records a change or raises `Refusal`, and `record` stores the absences."""

    def __init__(
        self,
        administration: Administration,
        placement: Callable[[], Placement],
        *,
        commit: Callable[[Reshape], Awaitable[CommandResult]],
        record: Callable[[Absences], Awaitable[object]],
        heal_after_s: float,
    ) -> None:
        self._administration = administration
        self._placement = placement
        self._commit = commit
        self._record = record
        self._heal_after_s = heal_after_s
        self._delays = Delays.of(heal_after_s)
        self._absences = placement().absences
        self._sampled: tuple[float, Sample] | None = None
        """The time and the result of the previous check."""
        self._is_alert = True
        self._waiting: tuple[str, ...] = ()
        self._waiting_directory = 0
        """The version of the cluster directory for which `_waiting` holds."""
        self._repairing = False

    @property
    def state(self) -> str:
        """One of "repairing", "waiting" and "idle"."""
        return "repairing" if self._activities() else "waiting" if self.lines() else "idle"

    def lines(self) -> list[str]:
        """Return what healing does, or why it waits."""
        is_current = self._waiting_directory == self._placement().directory
        return [*self._activities(), *(self._waiting if is_current else ())]

    def _activities(self) -> list[str]:
        left = Counter(move.why for move in self._placement().moves.values() if move.is_healing)
        return [f"{why}; moves left: {count}" for why, count in left.items()]

    async def run(self) -> None:
        while True:
            interval_s = ALERT_CHECK_S if self._is_alert else CHECK_S
            await asyncio.sleep(min(interval_s, self._heal_after_s / CHECKS_PER_DELAY))
            try:
                await self._check()
            except Refusal as refusal:
                log.info("healing: %s; the next check tries again", refusal.message)
            except Exception:  # A bug must not end healing for the rest of the term.
                log.exception("healing failed")

    async def _check(self) -> None:
        before = self._placement()
        placement, survey = await self._administration.observe()
        if placement.nodes != before.nodes:  # The survey asked for the earlier data directories.
            return
        self._count_absences(placement, survey)
        if self._absences != placement.absences:
            await self._record(self._absences)
        decision = healing.decide(placement, survey, self._absences, self._delays)
        self._report(placement, decision.waiting)
        is_degraded = any(map(survey.lagging_voters, placement.nodes.values()))
        is_electing = any(not observed.serving for observed in survey.groups.values())
        self._is_alert = is_degraded or is_electing or self._repairing or bool(decision.repairs)
        if decision.repairs:
            await self._start(decision.repairs, before)

    def _count_absences(self, placement: Placement, survey: Survey) -> None:
        now_s, sample = asyncio.get_running_loop().time(), absences.sample(placement, survey)
        earlier_s, earlier = self._sampled or (now_s, sample)
        elapsed_ms = round((now_s - earlier_s) * 1000)
        self._absences = absences.counted(placement, self._absences, earlier, sample, elapsed_ms, self._delays)
        self._sampled = now_s, sample

    async def _start(self, repairs: Sequence[Repair], planned_from: Placement) -> None:
        """Carry out the repairs, unless the nodes or the moves have changed since the survey began."""
        async with self._administration.turns:
            now = self._placement()
            if (now.nodes, now.next_move) != (planned_from.nodes, planned_from.next_move):
                return
            for repair in repairs:
                log.warning("healing: %s", repair.description)
                await self._administration.carry_out(repair.plan, self._commit)
                self._repairing = self._repairing or bool(self._activities())

    def _report(self, placement: Placement, waiting: tuple[str, ...]) -> None:
        for line in waiting:
            if line not in self._waiting:
                log.warning("%s", line)
        self._waiting, self._waiting_directory = waiting, placement.directory
        was_repairing, self._repairing = self._repairing, any(move.is_healing for move in placement.moves.values())
        if was_repairing and not self._repairing:
            log.info("healing: no replica is moving any more; paramserver status shows whether redundancy is restored")
