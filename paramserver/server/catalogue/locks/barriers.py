"""Tracks the parties that wait at barriers, on the leader of the metadata group (L4 live-parties).

A party is one call of `barrier`, identified by a random id. Arrivals are not written to the Raft log. Each party polls
the leader repeatedly instead, so a new leader learns of it.

Whenever a new party arrives, the leader starts a *roll call*: it puts a new number in its responses, and each party
echoes the number in its next poll. The barrier passes when enough parties have echoed the latest number.

This keeps a restarted rank from counting twice. Suppose that a barrier needs two parties, and process A arrives and
dies. When its replacement arrives, two parties are listed. However, A never echoes the new number, so the barrier keeps
waiting.

A passed step counts only for the job that passed it (L5 one-job). A job is identified by the newest model that its
parties train. Model IDs only rise, so a job that starts over with a new model has a higher ID than the barrier's
record, and a restarted worker does not. A job also ends when its model is deleted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import field, replace

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.catalogue.locks.interface import WAIT_MS_MAX, LockLeader, Waiters
from paramserver.server.catalogue.locks.records import Locks, PassBarrier
from paramserver.server.catalogue.state import ModelRecord

WAITING_MAX = 2048
"""The maximum number of waiting parties, over all barriers."""
SILENCE_MS = WAIT_MS_MAX + 1000
"""A party that has not polled for this long is dropped."""


@dataclass(frozen=True, slots=True)
class Arrival:
    """One poll of a party. `roll` is the roll call number in the last response that the party received, or 0."""

    name: str
    step: int
    parties: int
    party: bytes
    client: str
    roll: int = 0
    job: int = 0
    """The ID of the newest model that the party trains, or of that model's origin. It is 0 without a model."""


@dataclass(slots=True)
class BarrierParties:
    """The parties at one barrier, each with its last poll and the time of that poll."""

    parties: int
    roll: int = 0
    polls: dict[bytes, tuple[Arrival, int]] = field(default_factory=dict)

    @property
    def arrivals(self) -> list[Arrival]:
        return [arrival for arrival, _ in self.polls.values()]

    def reached(self) -> int | None:
        """Return the highest step that enough parties have reached, or None. Only parties that have echoed the latest
        roll call count. A party that waits at one step has also reached all earlier steps.
        """
        steps = sorted((one.step for one in self.arrivals if one.roll == self.roll), reverse=True)
        return steps[self.parties - 1] if len(steps) >= self.parties else None


class Barriers:
    def __init__(
        self, leader: LockLeader, state: Callable[[], Locks], models: Callable[[], Iterable[ModelRecord]]
    ) -> None:
        self._leader = leader
        self._state = state
        self._models = models
        self._rolls = 0
        self.meetings: dict[str, BarrierParties] = {}
        self.waiting = Waiters()

    def deposed(self) -> None:
        self.meetings = {}
        self.waiting.wake(everybody=True)

    async def arrive(self, arrival: Arrival, wait_ms: int) -> BarrierParties | None:
        """Handle one poll. Return None if the barrier has passed, or else the waiting parties. Raises `Refusal`."""
        term, name = self._leader.require_leadership().term, arrival.name
        if not self.has_passed(arrival):
            meeting = self._join(arrival, term)

            def has_news() -> bool:
                asked = len(meeting.polls) >= meeting.parties and meeting.roll != arrival.roll
                return asked or self.has_passed(arrival)

            try:
                if (step := meeting.reached()) is not None:
                    await self._leader.commit(self._passing(name, step, meeting))
                await self.waiting.until(has_news, wait_ms)
            except asyncio.CancelledError:
                self._leave(arrival)
                raise
            if not self.has_passed(arrival):
                return meeting
        self._leave(arrival)
        passed = self._state().barriers.get(name)
        if passed is not None and passed.step == arrival.step and passed.parties != arrival.parties:
            raise _disagreement(arrival, f"step {passed.step} was passed with parties={passed.parties}")
        return None

    async def adopt(self, name: str, job: int) -> None:
        """Assign a barrier to the job of a party that has passed it before opening a model. Raises `Refusal`."""
        self._leader.require_leadership()
        passed = self._state().barriers.get(name)
        if passed is not None and passed.job < job:
            await self._leader.commit(replace(passed, step=0, job=job))

    def drop_silent(self) -> None:
        """Drop the parties that have stopped polling. The leader calls this periodically."""
        since_ms = self._leader.now_ms() - SILENCE_MS
        for meeting in list(self.meetings.values()):
            for arrival, polled_ms in list(meeting.polls.values()):
                if polled_ms < since_ms:
                    self._leave(arrival)

    def has_passed(self, arrival: Arrival) -> bool:
        """Return whether the party's job has passed the party's step."""
        passed = self._state().barriers.get(arrival.name)
        if passed is None or passed.step < arrival.step:
            return False
        # A party that was counted has passed, even if another party has deleted the job's model before this poll.
        return 0 < arrival.roll == passed.roll or not self._is_of_later_job(arrival)

    def _is_of_later_job(self, arrival: Arrival) -> bool:
        passed = self._state().barriers.get(arrival.name)
        if passed is None or not passed.job:
            return False
        if arrival.job not in (0, passed.job):
            return arrival.job > passed.job
        return all(passed.job != (model.origin or model.model) for model in self._models())

    def _passing(self, name: str, step: int, meeting: BarrierParties) -> PassBarrier:
        job = max(one.job for one in meeting.arrivals)
        starts_over = any(map(self._is_of_later_job, meeting.arrivals))
        return PassBarrier(name, step, meeting.parties, job, meeting.roll if job else 0, starts_over)

    def _join(self, arrival: Arrival, term: int) -> BarrierParties:
        if (earlier := self.meetings.get(arrival.name)) is not None:
            for done in filter(self.has_passed, earlier.arrivals):
                self._leave(done)
        meeting = self.meetings.get(arrival.name) or BarrierParties(arrival.parties)
        if meeting.parties != arrival.parties:
            other = meeting.arrivals[0]
            raise _disagreement(arrival, f"{other.client} is waiting at step {other.step} with parties={other.parties}")
        new = arrival.party not in meeting.polls
        if new and sum(len(one.polls) for one in self.meetings.values()) >= WAITING_MAX:
            raise Refusal(Reason.TOO_LARGE, f"{WAITING_MAX} parties are waiting at barriers, the cluster's limit")
        self.meetings[arrival.name] = meeting
        meeting.polls[arrival.party] = arrival, self._leader.now_ms()
        if new:
            self._rolls += 1
            # Including the term keeps two leaders from using the same roll call number.
            meeting.roll = (term << 40 | self._rolls) % 2**64
            self.waiting.wake()
        return meeting

    def _leave(self, arrival: Arrival) -> None:
        meeting = self.meetings.get(arrival.name)
        if meeting is not None:
            meeting.polls.pop(arrival.party, None)
            if not meeting.polls:
                del self.meetings[arrival.name]


def _disagreement(arrival: Arrival, other: str) -> Refusal:
    return Refusal(
        Reason.CONFLICT,
        f"barrier {arrival.name!r} was called with parties={arrival.parties} at step {arrival.step}, but {other}",
        hint="pass the same number of parties in every process",
    )
