"""Watches the nodes on the leader of the metadata group (group 0), and starts the repairs that `healing.py` chooses.

The absences, the drains and the moves are recorded in group 0, so the next leader continues where this one stops.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import NodeId
from paramserver.server.catalogue.placement import absences, draining, healing, replica_count
from paramserver.server.catalogue.placement.absences import Delays, Sample
from paramserver.server.catalogue.placement.administration import Administration
from paramserver.server.catalogue.placement.facts import Absences
from paramserver.server.catalogue.placement.healing import Kind, Repair
from paramserver.server.catalogue.placement.observations import Survey
from paramserver.server.catalogue.placement.records import GroupShrunk, Placement, Reshape
from paramserver.server.catalogue.sessions import CommandResult
from paramserver.server.catalogue.state import NodeState

log = logging.getLogger(__name__)

CHECK_S = 5.0
ALERT_CHECK_S = 1.0
"""The interval between checks at the start of a term, during repairs, and while some node has lagging voters."""
DRAIN_CHECK_S = 0.2
"""The interval while a drain, whose machine may have only seconds left, or a change of the replica count progresses."""
CHECKS_PER_DELAY = 4
"""With a short `--heal-after`, the intervals shrink so that this many checks fit into it."""


class Healer:
    """Heals during one term. `commit` records a change or raises `Refusal`, and `record` stores an observation.

    If `heal_after_s` is 0, the healer only works off drains and follows the number of replicas. `first_replicas` is the
    number to record if the cluster has none yet, or 0.
    """

    def __init__(
        self,
        administration: Administration,
        placement: Callable[[], Placement],
        *,
        commit: Callable[[Reshape], Awaitable[CommandResult]],
        record: Callable[[Absences | GroupShrunk], Awaitable[object]],
        heal_after_s: float,
        first_replicas: int = 0,
    ) -> None:
        self._administration = administration
        self._placement = placement
        self._commit = commit
        self._record = record
        self._heal_after_s = heal_after_s
        self._first_replicas = first_replicas
        self._delays = Delays.of(heal_after_s)
        self._absences = placement().absences
        self._sampled: tuple[float, Sample] | None = None
        """The time and the result of the previous check."""
        self._is_alert = True
        self._waiting: tuple[str, ...] = ()
        self._unrecorded: tuple[str, ...] = ()
        """Why `first_replicas` has not been recorded."""
        self._waiting_directory = 0
        """The version of the cluster directory for which `_waiting` holds."""
        self._repairing = False
        self._draining: set[NodeId] = set()
        self._replicas = placement().replicas
        self._is_resizing = False
        self._requests_changed = asyncio.Event()
        self._is_hurried = False
        self.obstacles: Mapping[NodeId, str] = {}
        """For each draining node, why one of its replicas has no target."""

    @property
    def state(self) -> str:
        """One of "off", "repairing", "waiting" and "idle"."""
        if not self._heal_after_s:
            return "off"
        return "repairing" if self._activities() else "waiting" if self.lines() else "idle"

    def lines(self) -> list[str]:
        """Return what healing does, or why it waits."""
        is_current = self._waiting_directory == self._placement().directory
        unrecorded = () if self._replicas else self._unrecorded
        return [*self._activities(), *(self._waiting if is_current else ()), *unrecorded]

    def _activities(self) -> list[str]:
        left = Counter(move.why for move in self._placement().moves.values() if move.is_healing)
        return [f"{why}; moves left: {count}" for why, count in left.items()]

    def poke(self) -> None:
        """Check at once if a drain has begun or ended, or if the number of replicas has changed."""
        found = {number for number, node in self._placement().nodes.items() if node.state is NodeState.DRAINING}
        if found != self._draining:
            self._draining, self._is_hurried = found, bool(found)
            self._requests_changed.set()
        if self._placement().replicas != self._replicas:
            self._replicas, self._is_resizing = self._placement().replicas, True
            self._requests_changed.set()

    async def run(self) -> None:
        self.poke()
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._interval_s()):
                    await self._requests_changed.wait()
            self._requests_changed.clear()
            try:
                await self._check()
            except Refusal as refusal:
                log.info("healing: %s; the next check tries again", refusal.message)
            except Exception:  # A bug must not end healing for the rest of the term.
                log.exception("healing failed")

    def _interval_s(self) -> float | None:
        is_hurried = self._is_hurried or self._is_resizing
        interval_s = DRAIN_CHECK_S if is_hurried else ALERT_CHECK_S if self._is_alert else CHECK_S
        if self._heal_after_s:
            return min(interval_s, self._heal_after_s / CHECKS_PER_DELAY)
        return interval_s if self._draining or self._replicas or self._first_replicas else None

    async def _check(self) -> None:
        await self._record_first_replicas()
        before = self._placement()
        placement, survey = await self._administration.observe()
        if placement.nodes != before.nodes:  # The survey asked for the earlier data directories.
            return
        for shrunk in replica_count.unrecorded_shrinks(placement, survey):
            await self._record(shrunk)
        if self._heal_after_s:
            self._count_absences(placement, survey)
            if self._absences != placement.absences:
                await self._record(self._absences)
            decision = healing.decide(placement, survey, self._absences, self._delays)
        else:
            decision = healing.decide_requested(placement, survey)
        self._report(placement, decision.waiting)
        self.obstacles = decision.obstacles
        waiting = {one.node for one in draining.waiting_moves(placement, survey)}
        moving = {move.from_node for move in placement.moves.values()} & self._draining
        self._is_hurried = bool(moving or waiting - decision.obstacles.keys())
        self._is_resizing = self._is_resizing and bool(decision.repairs or placement.moves)
        is_degraded = any(map(survey.lagging_voters, placement.nodes.values()))
        is_electing = any(not observed.serving for observed in survey.groups.values())
        self._is_alert = is_degraded or is_electing or self._repairing or bool(decision.repairs or waiting)
        if decision.repairs:
            await self._start(decision.repairs, before)

    async def _record_first_replicas(self) -> None:
        """Record the number from `--replicas`, once every node supports it."""
        if not self._first_replicas or self._placement().replicas:
            return
        async with self._administration.turns:
            try:
                self._administration.require_replica_count()
            except Refusal as refusal:
                self._unrecorded = (f"--replicas {self._first_replicas} does not apply yet: {refusal.message}",)
                return
            if not self._placement().replicas:
                await self._commit(replica_count.command(self._first_replicas))

    def _count_absences(self, placement: Placement, survey: Survey) -> None:
        now_s, sample = asyncio.get_running_loop().time(), absences.sample(placement, survey)
        earlier_s, earlier = self._sampled or (now_s, sample)
        elapsed_ms = round((now_s - earlier_s) * 1000)
        self._absences = absences.counted(placement, self._absences, earlier, sample, elapsed_ms, self._delays)
        self._sampled = now_s, sample

    async def _start(self, repairs: Sequence[Repair], planned_from: Placement) -> None:
        """Carry out the repairs, unless the nodes, moves or number of replicas have changed since the survey began."""
        async with self._administration.turns:
            now = self._placement()
            if (now.nodes, now.next_move) != (planned_from.nodes, planned_from.next_move):
                return
            if now.replicas != planned_from.replicas:
                return
            for repair in repairs:
                if repair.kind is Kind.DRAIN:
                    log.info("%s", repair.description)
                else:
                    log.warning("healing: %s", repair.description)
                try:
                    await self._administration.carry_out(repair.actions, self._commit)
                except Refusal as refusal:  # One group must not hold up the others.
                    log.info("healing: %s; the next check tries again", refusal.message)
                self._repairing = self._repairing or bool(self._activities())

    def _report(self, placement: Placement, waiting: tuple[str, ...]) -> None:
        for line in waiting:
            if line not in self._waiting:
                log.warning("%s", line)
        self._waiting, self._waiting_directory = waiting, placement.directory
        was_repairing, self._repairing = self._repairing, any(move.is_healing for move in placement.moves.values())
        if was_repairing and not self._repairing:
            log.info("healing: no replica is moving any more; paramserver status shows whether redundancy is restored")
