"""The component of `Model` for training in rounds (E2 roster-first).

A handle that has joined the rounds is called a member. A member makes one contribution at a time. The version of the
last weights that it received determines which round it contributes to.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from paramserver.common.conditions import Condition
from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.model.spec import WEIGHT_MAX, NonFinite
from paramserver.wire.frames import PushKind
from paramserver.worker.api.arguments import check_version
from paramserver.worker.api.model.handle import Handle
from paramserver.worker.api.model.steps import ModelSteps
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.push.gradients import PreparedGradient
from paramserver.worker.push.round_buffers import NO_BUFFERS, Buffers, prepare_round
from paramserver.worker.push.rounds import MemberEngine
from paramserver.worker.types.consistency import LINEARIZABLE
from paramserver.worker.types.spec import USUAL_GRACE_MS
from paramserver.worker.types.tensors import Contributed, Tensors

log = logging.getLogger("paramserver")

WAITS_SHARE = 0.8
"""The fraction of a contribution's timeout that a member may spend waiting for the others after missing a round."""


class ModelRounds:
    def __init__(self, handle: Handle, steps: ModelSteps) -> None:
        self._handle = handle
        self._steps = steps
        self.has_grace = False
        """Whether the handle was opened with an explicit grace period."""

    def join(self, timeout: float | None) -> Future[Tensors]:
        self._handle.check()
        member = self._member_engine()
        self._handle.before_joining()

        async def work() -> Tensors:
            await member.join()
            weights = Tensors(member.layout)
            await member.pull_newest(weights, consistency=LINEARIZABLE)
            return weights

        return self._handle.calls.start(
            work(), timeout, f"joining {self._handle.name!r}", lambda: member.catalogue_problem
        )

    def pull_newest(self, timeout: float | None) -> Tensors:
        """Return the newest weights. This member's next contribution goes to the round that starts from them."""
        member = self._member_engine()
        weights = Tensors(member.layout)
        # Use a linearizable read. A lagging replica could return the weights from before the last round, which would
        # undo that round for this member.
        work = member.pull_newest(weights, consistency=LINEARIZABLE)
        self._handle.calls.result(self._handle.calls.start(work, timeout, f"pull of {self._handle.name!r}", member.why))
        return weights

    def contribute(
        self,
        delta: Mapping[str, Any],
        *,
        weight: int = 1,
        of_round: int | None = None,
        timeout: float | None = None,
        buffers: Mapping[str, Any] | None = None,
    ) -> Future[Contributed]:
        self._handle.check()
        if isinstance(weight, bool) or not isinstance(weight, int) or not 1 <= weight <= WEIGHT_MAX:
            raise InvalidArgument(f"weight {weight!r}", f"expected a whole number from 1 to {WEIGHT_MAX}")
        with self._steps.lock:
            current = self._open_round(of_round)
            return self._send(*prepare_round(self._handle.preparer, delta, buffers, current), weight, timeout)

    def sit_out(self, timeout: float | None) -> Future[Contributed]:
        """Take part in the round without a contribution, because the caller's values are not finite."""
        with self._steps.lock:
            self._open_round(None)
            return self._send(PreparedGradient(PushKind.SKIP, None, None), NO_BUFFERS, 1, timeout)

    def leave(self, timeout: float | None) -> Future[None]:
        self._handle.check()
        member = self._member_engine()
        if self._steps.in_flight:
            raise FailedPrecondition(f"round {member.step} is still in flight", "wait for its future first")
        return self._handle.calls.start(
            member.leave(), timeout, f"leaving {self._handle.name!r}", lambda: member.catalogue_problem
        )

    def lacks_members(self) -> bool:
        """Return whether too few members are left for the next round to begin."""
        found = self._handle.admin.describe(self._handle.name)
        return sum(rank.held for rank in found.ranks) < found.spec.min_workers and not self._handle.engine.in_flight

    @property
    def live_waits(self) -> int:
        """A number that rises while a round waits for a live member."""
        return self._member_engine().live_waits

    def _open_round(self, expected: int | None) -> int:
        """Return the round that this handle may contribute to now. Raises FailedPrecondition if there is none."""
        member = self._member_engine()
        if member.rank is None:
            raise FailedPrecondition(f"this handle is not a member of model {self._handle.name!r}", "join() first")
        current = member.step
        if self._steps.in_flight:
            raise FailedPrecondition(f"round {current} is still in flight", "wait for its future first")
        if expected is not None:
            check_version("of_round", expected)
            if expected != current:
                why = "it is over" if expected < current else "it has not begun"
                raise FailedPrecondition(
                    f"cannot contribute to round {expected}: {why}", f"the current round is {current}"
                )
        return current

    def _send(
        self, taken: PreparedGradient, buffers: Buffers, weight: int, timeout: float | None
    ) -> Future[Contributed]:
        member, current = self._member_engine(), self._handle.engine.step
        patience_s = WAITS_SHARE * (self._handle.calls.timeout_s if timeout is None else timeout)
        member.waits_for_live = not self.has_grace and member.model.spec.grace_ms == USUAL_GRACE_MS
        tensors = member.layout.spec.tensors
        frozen = () if taken.part is None else {at for at in taken.part.others if not tensors[at].buffer}

        async def work() -> Contributed:
            weights = Tensors(member.layout)
            if taken.kind is not PushKind.SKIP:
                done = await member.contribute(taken.kind, taken.gradient, weight, weights, patience_s, buffers, frozen)
                return Contributed(weights, done.step, done.counted, done.members)
            log.warning(
                "%s: this worker is excluded from round %d: its values are not finite", self._handle.name, current
            )
            try:
                done = await member.contribute(PushKind.EMPTY, None, 0, weights, patience_s)
            except FailedPrecondition as error:
                # A leader of 0.12.0 excludes no member while it does not know the features of a node that is down.
                if error.condition != Condition.OLDER_SERVER or member.model.spec.non_finite is not NonFinite.SKIP:
                    raise
                member.check()
                log.warning(
                    "%s: a server runs an older version, so all members lose round %d", self._handle.name, current
                )
                done = await member.contribute(PushKind.SKIP, None, weight, weights, patience_s)
            return Contributed(weights, done.step, False, done.members, excluded=True)

        self._steps.announce_push()
        probed = self._steps.probed(work())
        future = self._handle.calls.start(probed, timeout, f"round {current} of {self._handle.name!r}", member.why)
        self._steps.pending = future
        return future

    def _member_engine(self) -> MemberEngine:
        if not isinstance(self._handle.engine, MemberEngine):
            raise FailedPrecondition(
                f"model {self._handle.name!r} is trained in steps, not in rounds", "use push_pull() instead"
            )
        return self._handle.engine
