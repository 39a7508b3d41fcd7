"""Watches the nodes on the leader of the metadata group (group 0), and starts the repairs that `healing.py` chooses.

The timers are not replicated, so each term starts them again. Recorded moves continue under the next leader.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import NodeId
from paramserver.server.catalogue.placement import healing
from paramserver.server.catalogue.placement.administration import Administration
from paramserver.server.catalogue.placement.healing import Absence, Repair
from paramserver.server.catalogue.placement.observations import Survey, UnregisteredNode
from paramserver.server.catalogue.placement.records import Placement, Reshape
from paramserver.server.catalogue.sessions import CommandResult
from paramserver.server.catalogue.state import NodeState

log = logging.getLogger(__name__)

CHECK_S = 5.0
ALERT_CHECK_S = 1.0
"""The interval between checks while a node is absent."""
CHECKS_PER_DELAY = 4
"""With a short `--heal-after`, the intervals shrink so that this many checks fit into it."""
REPAIRS_REMEMBERED_S = 3600.0


class Healer:
    """Heals during one term. `commit` records a change in group 0, or raises `Refusal`."""

    def __init__(
        self,
        administration: Administration,
        placement: Callable[[], Placement],
        commit: Callable[[Reshape], Awaitable[CommandResult]],
        heal_after_s: float,
    ) -> None:
        self._administration = administration
        self._placement = placement
        self._commit = commit
        self._heal_after_s = heal_after_s
        self._absences: dict[NodeId, Absence] = {}
        self._repairs: list[tuple[float, NodeId]] = []
        """The time and the node of each recent repair."""
        self._checked_s = 0.0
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
            interval_s = ALERT_CHECK_S if self._absences or self._repairing else CHECK_S
            await asyncio.sleep(min(interval_s, self._heal_after_s / CHECKS_PER_DELAY))
            try:
                await self._check()
            except Refusal as refusal:
                log.info("healing: %s; the next check tries again", refusal.message)
            except Exception:  # A bug must not end healing for the rest of the term.
                log.exception("healing failed")

    async def _check(self) -> None:
        placement, survey = await self._administration.observe()
        waiting = await self._waiting_servers(placement, survey)
        now_s = asyncio.get_running_loop().time()
        self._repairs = [(at_s, node) for at_s, node in self._repairs if now_s - at_s < REPAIRS_REMEMBERED_S]
        self._absences = healing.follow_absences(
            self._absences,
            placement,
            survey,
            waiting=waiting,
            repairs=Counter(node for _, node in self._repairs),
            elapsed_s=now_s - self._checked_s,
        )
        self._checked_s = now_s
        decision = healing.decide(placement, survey, self._absences, self._heal_after_s)
        self._report(placement, decision.waiting)
        if decision.repair is not None and await self._start(decision.repair, placement):
            self._repairs.append((now_s, decision.repair.node))

    async def _waiting_servers(self, placement: Placement, survey: Survey) -> dict[NodeId, UnregisteredNode]:
        members = (node for node in placement.nodes.values() if node.state is not NodeState.REMOVED)
        absent = [node for node in members if node.node not in survey.up]
        found = await asyncio.gather(*map(self._administration.successor_of, absent))
        return {server.node: server for server in found if server is not None}

    async def _start(self, repair: Repair, planned_from: Placement) -> bool:
        """Carry out the repair, unless the placement has changed meanwhile. Return whether a change was recorded."""
        async with self._administration.turns:
            now = self._placement()
            if (now.directory, now.next_move) != (planned_from.directory, planned_from.next_move):
                return False
            log.warning("healing: %s", repair.description)
            await self._administration.carry_out(repair.plan, self._commit)
        self._repairing = self._repairing or bool(self._activities())
        return repair.plan.reshape is not None

    def _report(self, placement: Placement, waiting: tuple[str, ...]) -> None:
        for line in waiting:
            if line not in self._waiting:
                log.warning("%s", line)
        self._waiting, self._waiting_directory = waiting, placement.directory
        was_repairing, self._repairing = self._repairing, any(move.is_healing for move in placement.moves.values())
        if was_repairing and not self._repairing:
            log.info("healing: no replica is moving any more; paramserver status shows whether redundancy is restored")
