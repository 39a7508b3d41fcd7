"""The methods of `Model` for training in rounds: `join`, `contribute`, `leave` (E2 roster-first).

A handle makes one contribution at a time, to the round of the weights that it received last.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from typing import Any

from paramserver.wire.frames import PushKind
from paramserver.wire.spec import WEIGHT_MAX, NonFinite
from paramserver.worker.arguments import check_version
from paramserver.worker.consistency import LINEARIZABLE
from paramserver.worker.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.futures import Future
from paramserver.worker.model_steps import ModelSteps
from paramserver.worker.push.gradients import PreparedGradient
from paramserver.worker.push.round_buffers import NO_BUFFERS, Buffers, prepare_round
from paramserver.worker.push.rounds import MemberEngine
from paramserver.worker.tensors import Contributed, Tensors

log = logging.getLogger("paramserver")

WAITS_SHARE = 0.8
"""Of a contribution's time: how long one that is late may wait for the others."""


class ModelRounds(ModelSteps):
    """The part of `Model` that contributes."""

    @property
    def round(self) -> int:
        """The round that this member contributes to next, which is the version of the weights it received last."""
        return self.step

    def rounds(self, until: int) -> Iterator[int]:
        """Yield the number of each round until the model has completed `until` rounds.

        Call `join` first, and contribute once per iteration. A warning is logged if no round is left.

        Raises:
            Forked: The handle is used in a forked child process.
        """
        return self._until(until, "round")

    def join(self, *, timeout: float | None = None) -> Tensors:
        """Become a member of a model with `mode=paramserver.rounds()`.

        Args:
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The newest weights, from which the local steps start.

        Raises:
            FailedPrecondition: The model is not trained in rounds, or this handle has already joined.
            ResourceExhausted: The model already has the maximum number of members.
            Unavailable: No server responds.
            DeadlineExceeded: The call did not finish in time.
        """
        return self._calls.result(self._start_join(timeout))

    def _start_join(self, timeout: float | None) -> Future[Tensors]:
        self._check()
        member = self._member_engine()

        async def work() -> Tensors:
            await member.join()
            weights = Tensors(member.layout)
            await member.pull_newest(weights, consistency=LINEARIZABLE)
            return weights

        return self._calls.start(work(), timeout, f"joining {self.name!r}", lambda: member.catalogue_problem)

    def _pull_newest(self, timeout: float | None) -> Tensors:
        """Catch up with the other members: the next contribution is for the round of the weights that this returns."""
        member = self._member_engine()
        weights = Tensors(member.layout)
        work = member.pull_newest(weights, consistency=LINEARIZABLE)  # a lagging replica would undo a round
        self._calls.result(self._calls.start(work, timeout, f"pull of {self.name!r}", member.why))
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
        """Contribute a pseudo-gradient to the current round.

        The servers' optimizer uses the weighted mean of the members' contributions as its gradient. With
        `NonFinite.SKIP`, a contribution that contains NaN or infinity excludes only this member from the round.

        Args:
            delta: For every trained tensor, the weights before the local steps minus the weights after them. The
                arrays are copied, unless they come from `buffer()`.
            weight: The weight in the mean, an integer from 1 to 2^24. It is usually the number of local steps.
            of_round: The round that the caller expects. Another round than `self.round` is an error.
            timeout: Seconds to wait; None uses the client's timeout. Allow more than the duration of a round, because
                a late member waits for the next round to begin. After a timeout you can repeat the call.
            buffers: The current values of the model's buffers. The servers average float arrays with the same weights,
                and take integer and boolean arrays from the member with the lowest number.

        Returns:
            A future that is done when the weights after the round have arrived. If the round began without this
                member, the contribution changes nothing, `counted` is False, and the weights are the newest ones.

        Raises:
            InvalidArgument: A tensor or `weight` is not valid.
            FailedPrecondition: The handle has not joined, the round is another one, or a contribution is in flight.
            NonFinite: The contribution is not finite, and the model's policy is to reject it.
            NormTooLarge: The contribution exceeds `reject_norm`.
        """
        self._check()
        if isinstance(weight, bool) or not isinstance(weight, int) or not 1 <= weight <= WEIGHT_MAX:
            raise InvalidArgument(f"weight {weight!r}", f"expected a whole number from 1 to {WEIGHT_MAX}")
        with self._lock:
            current = self._open_round(of_round)
            return self._send(*prepare_round(self._preparer, delta, buffers, current), weight, timeout)

    def _sit_out(self, timeout: float | None) -> Future[Contributed]:
        """Take part in the round as an excluded member, after the caller has found values that are not finite."""
        with self._lock:
            self._open_round(None)
            return self._send(PreparedGradient(PushKind.SKIP, None, None), NO_BUFFERS, 1, timeout)

    def _open_round(self, expected: int | None) -> int:
        """The round that this handle may contribute to now. Raises FailedPrecondition if there is none."""
        member = self._member_engine()
        if member.rank is None:
            raise FailedPrecondition(f"this handle is no member of model {self.name!r}", "join() first")
        current = member.step
        if self._in_flight():
            raise FailedPrecondition(f"round {current} is still in flight", "wait for its future first")
        if expected is not None:
            check_version("of_round", expected)
            if expected != current:
                why = "it is over" if expected < current else "it has not begun"
                raise FailedPrecondition(f"no contribution to round {expected}: {why}", f"this one is {current}")
        return current

    def _send(
        self, taken: PreparedGradient, buffers: Buffers, weight: int, timeout: float | None
    ) -> Future[Contributed]:
        member, current = self._member_engine(), self._engine.step
        patience_s = WAITS_SHARE * (self._calls.timeout_s if timeout is None else timeout)

        async def work() -> Contributed:
            weights = Tensors(member.layout)
            if taken.kind is not PushKind.SKIP:
                done = await member.contribute(taken.kind, taken.gradient, weight, weights, patience_s, buffers)
                return Contributed(weights, done.step, done.counted, done.members)
            log.warning("%s: this worker is excluded from round %d: its values are not finite", self.name, current)
            try:
                done = await member.contribute(PushKind.EMPTY, None, 0, weights, patience_s)
            except (InvalidArgument, FailedPrecondition):
                if member.model.spec.non_finite is not NonFinite.SKIP:
                    raise
                member.check()
                log.warning("%s: a server runs an older version, so all members lose round %d", self.name, current)
                done = await member.contribute(PushKind.SKIP, None, weight, weights, patience_s)
            return Contributed(weights, done.step, False, done.members, excluded=True)

        future = self._calls.start(work(), timeout, f"round {current} of {self.name!r}", member.why)
        self._pending = future
        return future

    def leave(self, *, timeout: float | None = None) -> None:
        """Stop being a member, so that rounds no longer wait for this handle. It can `join` again.

        Args:
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            FailedPrecondition: A contribution is in flight.
            Unavailable: No server responds.
            DeadlineExceeded: The call did not finish in time.
        """
        self._calls.result(self._start_leave(timeout))

    def _start_leave(self, timeout: float | None) -> Future[None]:
        self._check()
        member = self._member_engine()
        if self._in_flight():
            raise FailedPrecondition(f"round {member.step} is still in flight", "wait for its future first")
        return self._calls.start(member.leave(), timeout, f"leaving {self.name!r}", lambda: member.catalogue_problem)

    def _member_engine(self) -> MemberEngine:
        if not isinstance(self._engine, MemberEngine):
            raise FailedPrecondition(f"model {self.name!r} is trained in steps, not in rounds", "push_pull() is for it")
        return self._engine
