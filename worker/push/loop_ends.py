"""Stores whether a rank has left its training loop early, as with `break` (S32 ended-loops).

The stored value is called a mark. A restarted worker reads its rank's mark, so that it does not train on. A rank that
waits for a step reads the marks of the awaited ranks, so that it does not wait for a rank that has stopped.

A worker that finishes normally turns its mark from LEFT into CLOSED. When all ranks have done that, the next start of
the script is a new *attempt*, which may train on. An attempt repeats the gathers around the last step under new keys,
because their stored values would repeat the decision to stop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import NamedTuple

from paramserver.common.listing import listed
from paramserver.errors import FailedPrecondition
from paramserver.model.spec import STEP_MAX, Mode
from paramserver.wire.records import LOOP_KEY, STATE_BYTES_MAX, Record
from paramserver.worker import plain_data
from paramserver.worker.cluster.catalogue import Description, RankHolder
from paramserver.worker.cluster.rank_lease import RankLease
from paramserver.worker.cluster.rank_values import RankValueCalls
from paramserver.worker.environment import job_of_process

RUNNING, LEFT, CLOSED = "running", "left", "closed"


class Mark(NamedTuple):
    state: str = RUNNING
    step: int = -1
    """The rank's next step when it left the loop."""
    until: int = 0
    """The number of steps that the loop had."""
    job: str = ""
    lease_epoch: int = 0
    attempt: int = 0
    attempt_step: int = -1
    """The step at which that attempt began."""


class LoopEnds:
    """The marks of a model, as one rank sees them. The coroutines run on the client's event loop."""

    def __init__(self, values: RankValueCalls, lease: RankLease, step: int) -> None:
        self._values, self._lease, self._opened_at = values, lease, step
        self._job, self._is_restarted = job_of_process()
        self._storing = asyncio.Lock()
        self.own = Mark()
        """This rank's newest mark. The loop changes it, and then calls `store`."""
        self.has_ended = False
        """Whether this worker replaces one that had left its loop at the current step."""

    async def restore(self, model: Description) -> None:
        """Read the rank's mark, and decide whether this worker finishes an attempt or begins the next one."""
        if not self._opened_at:
            return
        self.own = own = await self._mark_of(self._lease.rank)
        if own.step != self._opened_at or own.state == RUNNING:
            return
        self.has_ended = own.state == LEFT or self._is_of_this_job(own)
        if self.has_ended or model.spec.mode is not Mode.FIXED:
            return
        states = {await self._state_of(one) for one in model.ranks if one.rank != self._lease.rank}
        self.has_ended = LEFT in states
        if states <= {CLOSED}:
            attempt = 1 + (own.attempt if own.attempt_step == own.step else 0)
            self.own = own._replace(attempt=attempt, attempt_step=own.step)

    async def _state_of(self, peer: RankHolder) -> str:
        """Return how another rank ended the attempt that this rank has closed. RUNNING means that it did not leave."""
        own, mark = self.own, await self._mark_of(peer.rank)
        if mark.attempt_step == own.step and (own.attempt_step != own.step or mark.attempt > own.attempt):
            return CLOSED  # That rank has begun the next attempt.
        if mark.step != own.step:
            return RUNNING
        if mark.state == CLOSED and mark.job == self._job != own.job:
            return LEFT  # It has finished the attempt only in the current launch.
        is_closing = mark.state == LEFT and peer.held and peer.lease_epoch == mark.lease_epoch
        return CLOSED if is_closing else mark.state

    def _is_of_this_job(self, mark: Mark) -> bool:
        """Return whether the mark is from before a launcher restarted this process."""
        return self._is_restarted and mark.job == self._job

    def attempt_at(self, position: int) -> int:
        """Return the attempt to which a gather belongs, or 0 if no earlier attempt can have made that gather."""
        return self.own.attempt if position <= self.own.attempt_step else 0

    async def store(self) -> None:
        async with self._storing:  # An older mark must not overtake a newer one.
            mark = self.own._replace(job=self._job, lease_epoch=self._lease.lease_epoch)
            value = plain_data.dumps(mark._asdict(), "the end of the loop", STATE_BYTES_MAX)
            await self._values.put(self._lease, Record(LOOP_KEY, self._lease.rank, mark.step, value))

    async def check_peers(self, name: str, ranks: Collection[int], step: int, *, needs_push: bool) -> None:
        """Raise FailedPrecondition if any of these ranks has left its loop before `step`, and this rank has not.

        Without `needs_push`, this rank waits in a gather, which the others may still join after their loops.
        """
        if self.own.step == step:
            return
        marks = {rank: await self._mark_of(rank) for rank in ranks}
        # A mark from before this worker's start may belong to a rank that is about to continue.
        current = {rank: one for rank, one in marks.items() if step > self._opened_at or self._is_of_this_job(one)}
        states = (LEFT, CLOSED) if needs_push else (CLOSED,)
        stopped = [rank for rank, one in current.items() if one.step == step and one.state in states]
        if stopped:
            who = f"ranks {listed(stopped, ', ')} have" if len(stopped) > 1 else f"rank {stopped[0]} has"
            raise FailedPrecondition(
                f"{who} left the loop over model {name!r} after {step} steps, but rank {self._lease.rank} has not",
                "let all ranks decide together with gather(), and pass the state that the decision needs to track()",
            )

    async def _mark_of(self, rank: int) -> Mark:
        record, _ = await self._values.get(STEP_MAX - 1, LOOP_KEY, rank)
        return Mark() if record is None else Mark(**plain_data.loads(record.value))
