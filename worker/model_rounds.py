"""The methods of `Model` for training in rounds: `join`, `contribute`, `leave` (E2 roster-first).

Owns the checks of what a call was given. Invariant: one contribution at a time, to the round of the weights that were
given last. Must not know: rosters, streams.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from paramserver.wire.spec import WEIGHT_MAX
from paramserver.worker.arguments import check_version
from paramserver.worker.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.futures import Future
from paramserver.worker.model_steps import ModelSteps
from paramserver.worker.push.rounds import MemberEngine
from paramserver.worker.tensors import Contributed, Tensors

WAITS_SHARE = 0.8
"""Of a contribution's time: how long one that is late may wait for the others."""


class ModelRounds(ModelSteps):
    """The part of `Model` that contributes."""

    @property
    def round(self) -> int:
        """Of a model that is trained in rounds: the one that the weights given last are for. Raises Forked."""
        return self.step

    def rounds(self, until: int) -> Iterator[int]:
        """As `steps`, for a member: `for round in model.rounds(20)`, after `join()`, in a loop that contributes to
        each. It warns where there are none. Raises Forked."""
        return self._until(until, "round")

    def join(self, *, timeout: float | None = None) -> Tensors:
        """Become a member of a model that is trained in rounds (`mode=paramserver.rounds()`), and get its newest
        weights, from which local steps start. `timeout`: seconds; None: the client's.

        Raises FailedPrecondition (the model has no rounds; this handle has joined), ResourceExhausted (there are as
        many members as there can be), Unavailable, DeadlineExceeded, Closed, Forked."""
        return self._calls.result(self._start_join(timeout))

    def _start_join(self, timeout: float | None) -> Future[Tensors]:
        self._check()
        member = self._member_engine()

        async def work() -> Tensors:
            await member.join()
            weights = Tensors(member.layout)
            await member.pull_newest(weights)
            return weights

        return self._calls.start(work(), timeout, f"joining {self.name!r}", lambda: member.catalogue_problem)

    def contribute(
        self, delta: Mapping[str, Any], *, weight: int = 1, of_round: int | None = None, timeout: float | None = None
    ) -> Future[Contributed]:
        """Contribute what came of this member's local steps. The servers' optimizer takes the mean over the round's
        members for a gradient, so it is the weights that the steps started from less those that they led to.

        delta: name -> array of the tensor's shape, of all tensors. It is copied, unless it is a buffer of `buffer()`.
        weight: how much it counts in the mean, a whole number from 1 to 2^24: usually the number of local steps.
        of_round: `self.round`, or an error; None: that one.
        timeout: seconds; None: the client's. When it is over the same contribution can be made again. Give it more than
            a round takes: a member that is late waits for the next one's begin, to be ready with the others again.

        The future is done when the weights after the round are here. If the round began without this member, the
        contribution changes nothing (`counted` is False), and its weights are the newest.

        Raises InvalidArgument, FailedPrecondition (not joined; another round; one contribution is in flight),
        NonFinite, NormTooLarge, Closed, Forked. The future raises Unavailable and DeadlineExceeded, which say what it
        waits for."""
        self._check()
        if isinstance(weight, bool) or not isinstance(weight, int) or not 1 <= weight <= WEIGHT_MAX:
            raise InvalidArgument(f"weight {weight!r}", f"expected a whole number from 1 to {WEIGHT_MAX}")
        member = self._member_engine()
        with self._lock:
            if member.rank is None:
                raise FailedPrecondition(f"this handle is no member of model {self.name!r}", "join() first")
            current = member.step
            if self._in_flight():
                raise FailedPrecondition(f"round {current} is still in flight", "wait for its future first")
            if of_round is not None:
                check_version("of_round", of_round)
                if of_round != current:
                    why = "it is over" if of_round < current else "it has not begun"
                    raise FailedPrecondition(f"no contribution to round {of_round}: {why}", f"this one is {current}")
            taken = self._preparer.prepare(delta, partial=False, step=current)

            patience_s = WAITS_SHARE * (self._calls.timeout_s if timeout is None else timeout)

            async def work() -> Contributed:
                weights = Tensors(member.layout)
                done = await member.contribute(taken.kind, taken.gradient, weight, weights, patience_s)
                return Contributed(weights, done.step, done.counted, done.members)

            what = f"round {current} of {self.name!r}"
            future = self._calls.start(work(), timeout, what, member.why)
            self._pending = future
            return future

    def leave(self, *, timeout: float | None = None) -> None:
        """Be a member no more: rounds do not wait for this one. `join()` makes it one again. `timeout`: seconds; None:
        the client's. Raises FailedPrecondition (a contribution is in flight), Unavailable, DeadlineExceeded, Closed,
        Forked."""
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
