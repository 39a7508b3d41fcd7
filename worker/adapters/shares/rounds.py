"""Lets a group of processes act as one member of a model that is trained in rounds, as in DiLoCo.

A member reports that it is ready for a round. The servers then choose the roster, which lists the members that take
part in the round (E2 roster-first).

Each process has a share of the model's blocks. Every process independently reports the member as ready, waits for the
roster, and pushes its blocks. This exchange with the servers therefore needs no collective call, and can continue
during local steps.

A process stops reporting once it has finished its share. So if one process dies, the member's reports stop as soon as
the surviving processes have finished. The servers then remove the member from the roster, as they would remove any
failed worker.

The shares may finish an exchange at different rounds. The shares that are behind then pull the newer weights.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, cast

import numpy as np
import numpy.typing as npt

from paramserver.errors import Gone, InvalidArgument
from paramserver.model.spec import STEP_MAX
from paramserver.numerics.types import FLOAT, Flat
from paramserver.wire.frames import PushKind
from paramserver.worker.adapters.shares.checks import Checks
from paramserver.worker.adapters.shares.connections import Connections
from paramserver.worker.adapters.shares.rank import SharedRank
from paramserver.worker.adapters.shares.steps import ShareTarget
from paramserver.worker.api.model.model import Model
from paramserver.worker.api.model.rounds import WAITS_SHARE
from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.push.gradients import Norms
from paramserver.worker.push.round_buffers import INTEGER_MAX, NO_BUFFERS, Buffers
from paramserver.worker.push.rounds import UNEVEN_S, MemberEngine
from paramserver.worker.transport.retry import Budget
from paramserver.worker.types.consistency import LINEARIZABLE

log = logging.getLogger("paramserver")


class SharedRounds(SharedRank):
    """Contributes one process's share to each round, and receives that share of the new weights."""

    def __init__(self, connections: Connections, model: Model | None, norms: Norms) -> None:
        super().__init__(connections, model)
        self._checks, self._name = Checks(self, norms), self.share.layout.spec.name
        self._joined = self._excluded = False
        self.waits_for_live = False
        """See `MemberEngine.waits_for_live`."""
        self.weights = self.share.new()
        """This process's share of the weights from the last pull or round. Each pull or round allocates a new array."""

    @property
    def _member(self) -> MemberEngine:
        return cast(MemberEngine, self.engine)

    def _catalogue(self) -> Catalogue:
        """Return a catalogue client that uses the session of the first process.

        Only the session that holds a rank may report that rank as ready. Sharing the session is safe, because these
        engines send no commands, which are the calls that use the session's sequence numbers.
        """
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
        """Join the run as a member, unless the group has already joined."""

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
        """Bring all shares to the same version, given the version that each share has now.

        All shares move to the newest of `versions`. If some blocks do not reach that version in time, all shares move
        to the oldest instead, as in `MemberEngine.pull_newest`. Return False if the servers no longer have the chosen
        version.
        """
        version, what = max(versions), f"pull of {self._name!r}"

        async def arrives(_: Budget) -> bool:
            want = PullTarget(min_version=version, newer_than=STEP_MAX - 1)
            try:
                async with asyncio.timeout(UNEVEN_S + self.share.layout.spec.grace_ms / 1000):
                    await self.engine.reader.puller.pull(want, np.empty(0, FLOAT))
            except TimeoutError:
                return False
            return True

        async def pull(_: Budget) -> bool:
            try:
                if self.engine.step != version:
                    await self.engine.reader.puller.pull(PullTarget(version), self.share.addressed(self.weights))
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
        """Start sending this process's share of a pseudo-gradient. `values` must not change until the round is over.

        Args:
            buffers: This process's parts of the buffers. They are copied into `values`.

        Raises:
            InvalidArgument, NonFinite, NormTooLarge: The values were rejected, and nothing was sent.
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
        self._send(PushKind.GRADIENT, share.addressed(checked), weight, given, timeout)

    def sit_out(self, timeout: float) -> None:
        """Take part in the round with an empty contribution of weight 0, because the values are not finite."""
        if self.group.leads:
            log.warning("%s: this worker is excluded from round %d: its values are not finite", self._name, self.step)
        self._send(PushKind.EMPTY, None, 0, NO_BUFFERS, timeout)

    def _send(self, kind: PushKind, gradient: Any, weight: int, buffers: Buffers, timeout: float) -> None:
        target = self._new_target()
        self._excluded = not weight

        async def work(_: Budget) -> list[Any]:
            self._member.waits_for_live = self.waits_for_live
            done = await self._member.contribute(kind, gradient, weight, target, WAITS_SHARE * timeout, buffers)
            self.engine.flight = None  # Drop the reference to the contribution, so that its memory can be freed.
            return [done.step, done.counted]

        self._begin(work, timeout, f"round {self.step} of {self._name!r}")

    def outcome(self, seconds: float, timeout: float | None) -> dict[str, Any]:
        """Wait up to `seconds` for the round to finish.

        If the round has finished, the result has the keys `round`, `counted` and `excluded`. Otherwise, it has the key
        `why`, which explains the wait. `timeout` limits the pulls that bring all shares to the same version.
        """
        results = self._results(seconds)
        if results is None:
            found = self.group.collect(lambda: self._on_loop(self._why()) if self._engine is not None else "")
            return {"why": next(filter(None, found), "")}
        if not self._align([version for version, _ in results], timeout):
            self.pull_newest(timeout)
        counted = not self._excluded and any(counted for _, counted in results)
        return {"round": self.step, "counted": counted, "excluded": self._excluded}

    def live_waits(self) -> int:
        """Return a number that rises while a round waits for a live member. It is the same in all processes."""
        return sum(self.group.collect(lambda: 0 if self._engine is None else self._member.live_waits))

    async def _why(self) -> str:
        return "" if self._work is None or self._work.done() else self.engine.why()

    def lacks_members(self) -> bool:
        """Return whether too few members are left for the round to begin."""

        def lacks() -> bool:
            if self._engine is None:
                return True
            if self._engine.in_flight or not self.group.leads:
                return not self._engine.in_flight
            found = self._connections.client.describe(self._name)
            return sum(rank.held for rank in found.ranks) < found.spec.min_workers

        return all(self.group.collect(lacks))
