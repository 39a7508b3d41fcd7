"""A member of a model that is trained in rounds, which a group shares (E2 roster-first).

Every process with a share reports that the member is ready, follows the roster and pushes its blocks, so an exchange
continues during local steps without any collective call. A process that is done falls silent. If another one has died,
the member is therefore taken off the roster like any other. The shares may end at different rounds, and then catch up.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, cast

import numpy as np
import numpy.typing as npt

from paramserver.model.spec import STEP_MAX
from paramserver.numerics.types import FLOAT, Flat
from paramserver.wire.frames import PushKind
from paramserver.worker.api.model import Model
from paramserver.worker.api.model_rounds import WAITS_SHARE
from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.errors import FailedPrecondition, Gone, InvalidArgument
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.push.gradients import Norms
from paramserver.worker.push.round_buffers import INTEGER_MAX, NO_BUFFERS, Buffers
from paramserver.worker.push.rounds import UNEVEN_S, MemberEngine
from paramserver.worker.shares.checks import Checks
from paramserver.worker.shares.connections import Connections
from paramserver.worker.shares.rank import SharedRank
from paramserver.worker.shares.steps import ShareTarget
from paramserver.worker.transport.retry import Budget
from paramserver.worker.types.consistency import LINEARIZABLE

log = logging.getLogger("paramserver")


class SharedRounds(SharedRank):
    def __init__(self, connections: Connections, model: Model | None, norms: Norms) -> None:
        super().__init__(connections, model)
        self._checks, self._name = Checks(self, norms), self.share.layout.spec.name
        self._joined = self._excluded = False
        self.weights = self.share.new()
        """The result of the last pull or round. Each of them makes a new array."""
        self._contribution: tuple[PushKind, Any, int, Buffers] = PushKind.EMPTY, None, 0, NO_BUFFERS

    @property
    def _member(self) -> MemberEngine:
        return cast(MemberEngine, self.engine)

    def _catalogue(self) -> Catalogue:
        """Only the session that holds a place may report it as ready. These engines send no command in it."""
        client = self._connections.client
        if self.group.leads:
            return client._catalogue
        session = replace(client._catalogue._session, secret=self._secret)
        return Catalogue(client._network, client._cluster, client._routes, session, client.name)

    def _terms(self) -> list[int]:
        return [*super()._terms(), self._connections.client._catalogue._session_id]

    def _adopt(self, terms: list[int]) -> None:
        *lease, session = terms
        if not self.group.leads:
            self.engine._catalogue._session_id = session
        super()._adopt(lease)

    def join(self, timeout: float | None) -> None:
        """Take a place, unless the group has one."""

        def join() -> bytes:
            self._on_loop(cast(MemberEngine, self._holder).join(), timeout)
            return self._connections.client._catalogue._session.secret

        if not self._joined:
            self._secret = self.group.decide(join)
            self._lend()
            self._joined = True

    def _new_target(self) -> Any:
        self.weights = self.share.new()
        return ShareTarget(self.share.addressed(self.weights))

    def pull_newest(self, timeout: float | None) -> None:
        target = self._new_target()

        async def work(_: Budget) -> int:
            return await self._member.pull_newest(target, consistency=LINEARIZABLE)

        while not self._align(self._run(work, timeout, f"pull of {self._name!r}"), timeout):
            pass

    def _align(self, versions: list[int], timeout: float | None) -> bool:
        """Bring all shares to the newest of these versions. If some blocks stay behind, use the oldest, as
        `MemberEngine.pull_newest` does. Returns False if that version is gone."""
        version, what = max(versions), f"pull of {self._name!r}"

        async def arrives(_: Budget) -> bool:
            want = PullTarget(min_version=version, newer_than=STEP_MAX - 1)
            try:
                async with asyncio.timeout(UNEVEN_S + self.share.layout.spec.grace_ms / 1000):
                    await self.engine._puller.pull(want, np.empty(0, FLOAT))
            except TimeoutError:
                return False
            return True

        async def pull(_: Budget) -> bool:
            try:
                if self.engine.step != version:
                    await self.engine._puller.pull(PullTarget(version), self.share.addressed(self.weights))
            except Gone:
                return False
            return True

        if min(versions) < version:
            version = version if all(self._run(arrives, timeout, what)) else min(versions)
            if not all(self._run(pull, timeout, what)):
                return False
        self._set_step(version)
        return True

    def contribute(self, values: Flat, buffers: Mapping[str, npt.NDArray[Any]], weight: int, timeout: float) -> None:
        """Begin to contribute this share of a pseudo-gradient, which must not change until the round is over.

        Args:
            buffers: This process's parts of the buffers. They are copied into `values`.

        Raises:
            InvalidArgument, NonFinite, NormTooLarge: Nothing was sent.
        """
        share = self.share
        integers = {name for name, part in buffers.items() if part.dtype.kind != "f"}

        def copy() -> None:
            for name, part in buffers.items():
                if name in integers and np.abs(part.astype(np.float64)).max(initial=0) > INTEGER_MAX:
                    cause = f"buffer {name!r} has integers beyond 2^24, which the servers cannot store exactly"
                    raise InvalidArgument(cause)
                values[share.parts[name]] = part

        def positions(names: Collection[str]) -> frozenset[int]:
            return frozenset(at for at, name in enumerate(share.places) if name in names)

        self.group.collect(copy)
        if (checked := self._checks.judged(values, self.step, finite_buffers=True)) is None:
            self.sit_out(timeout)
            return
        flat = share.addressed(checked, share.layout.trained_elements)
        given = Buffers(flat, positions(buffers), positions(integers)) if buffers else NO_BUFFERS
        self._send((PushKind.GRADIENT, share.addressed(checked), weight, given), timeout)

    def sit_out(self, timeout: float) -> None:
        """Take part in the round as an excluded member."""
        if self.group.leads:
            log.warning("%s: this worker is excluded from round %d: its values are not finite", self._name, self.step)
        self._send((PushKind.EMPTY, None, 0, NO_BUFFERS), timeout)

    def repeat(self, other: SharedRounds, timeout: float) -> None:
        """Send the contribution that another member of this group has in flight."""
        self._send(other._contribution, timeout)

    def _send(self, contribution: tuple[PushKind, Any, int, Buffers], timeout: float) -> None:
        self._contribution, target = contribution, self._new_target()
        kind, gradient, weight, buffers = contribution
        self._excluded = not weight

        async def work(_: Budget) -> list[Any]:
            done = await self._member.contribute(kind, gradient, weight, target, WAITS_SHARE * timeout, buffers)
            self.engine._flight = None  # it refers to the contribution, whose memory is free now
            return [done.step, done.counted]

        self._begin(work, timeout, f"round {self.step} of {self._name!r}")

    def outcome(self, seconds: float, timeout: float | None) -> dict[str, Any]:
        """Wait at most so long for the round. The result has `round`, `counted` and `excluded` if it is over, and
        otherwise `why`. `timeout` limits the time for catching up."""
        try:
            results = self._results(seconds)
        except (InvalidArgument, FailedPrecondition):
            if not self._excluded:
                raise
            self.pull_newest(timeout)  # an older server cannot list an excluded member
            results = [[self.step, False]]
        if results is None:
            found = self.group.collect(lambda: self._on_loop(self._why()) if self._engine is not None else "")
            return {"why": next(filter(None, found), "")}
        if not self._align([version for version, _ in results], timeout):
            self.pull_newest(timeout)
        self._contribution = PushKind.EMPTY, None, 0, NO_BUFFERS
        counted = not self._excluded and any(counted for _, counted in results)
        return {"round": self.step, "counted": counted, "excluded": self._excluded}

    async def _why(self) -> str:
        return "" if self._work is None or self._work.done() else self.engine.why()

    def lacks_members(self) -> bool:
        """Whether too few members are left for the round to begin."""

        def lacks() -> bool:
            if self._engine is None:
                return True
            if self._engine.in_flight or not self.group.leads:
                return not self._engine.in_flight
            found = self._connections.client.describe(self._name)
            return sum(rank.held for rank in found.ranks) < found.spec.min_workers

        return all(self.group.collect(lacks))
