"""Keeps a new cluster closed to workers until a restore or an operator opens it (I7 closed-until-opened).

The first command that registers a node also records whether the cluster is closed. No later command can close it, so
`--start-closed` has no effect on an existing cluster.

The servers enforce this, because an orchestrator restarts servers and workers together. Closed servers are still ready
and pass `health`, because scripts and rollouts wait for both before they restore.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Protocol

from paramserver.common.errors import CLOSED_CAUSE, Reason, Refusal
from paramserver.net.access import Access
from paramserver.server.catalogue.commands import Command, OpenCluster
from paramserver.server.catalogue.interface import LeaderView
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.sessions import CommandResult

log = logging.getLogger(__name__)

RETRY_MS = 500
ALARM = (
    "the cluster is closed, and workers wait: run paramserver backup restore, or paramserver cluster open to continue "
    "without a complete backup"
)


class Leader(LeaderView, Protocol):
    async def commit(self, command: Command) -> CommandResult: ...


class Opening:
    """`starts_closed` returns whether any server is known to have the flag."""

    def __init__(self, leader: Leader, machine: CatalogueMachine, *, starts_closed: Callable[[], bool]) -> None:
        self._leader = leader
        self._machine = machine
        self._starts_closed = starts_closed

    @property
    def must_close(self) -> bool:
        """Whether the cluster is new, and any of its servers has the flag."""
        return self._machine.is_new and self._starts_closed()

    @property
    def is_closed(self) -> bool:
        # The order matters, because the apply thread may close the cluster between the two reads.
        return self.must_close or self._machine.closed

    def admit(self, access: Access) -> None:
        """Raise `Refusal` unless a call with this access may be served now."""
        if not self.is_closed:
            if access is Access.RESTORE:
                self._leader.require_leadership()
                raise Refusal(
                    Reason.CONFLICT,
                    "the cluster was opened before this restore had finished, so workers may have changed its models",
                    hint="unless another restore of this backup opened it, restore into a new cluster",
                )
            return
        self._leader.require_leadership()
        if access is Access.WORKER:
            raise Refusal(Reason.CLOSED, CLOSED_CAUSE, retry_after_ms=RETRY_MS)
        self._require_decision()

    async def open(self) -> None:
        """Open the cluster, unless it is open. Raises `Refusal`."""
        self._require_decision()
        if self._machine.closed:
            await self._leader.commit(OpenCluster())
            log.info("the cluster is open")

    def _require_decision(self) -> None:
        if self.must_close:
            raise Refusal(Reason.NOT_READY, "the new cluster has not yet recorded that it is closed")
