"""Decides when a round of elastic training gets its roster, and who is on it (E2 roster-first, E4 lost-members).

A roster lists the members (workers) that contribute to a round. Each member reports to the metadata group's leader that
it is ready, and states how much its update counts in the round's weighted sum. This module tracks those reports. They
are not written to the Raft log, because members repeat them until the round has a roster. The module only returns
commands to propose, and the state machine validates them.

Once `min_workers` members are ready, a *grace period* begins. The roster is due when that period ends, or earlier if
all expected members are ready. For example, take four members, `min_workers=2` and a grace period of 5 s. The roster is
made when the fourth member is ready, or at the latest 5 s after the second member was ready.

Members without an explicit grace period ask the round to wait for every live lease instead (E12 live-members). They
report how long their local steps take, and the wait is limited to the longest of these times plus `LIVE_WAIT_MS`.

A member reports ready only after it has seen the previous round finish. When round n gets its roster, every block of
the model has therefore completed round n - 1 (E3 ready-has-seen).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.catalogue.commands import SetRoster
from paramserver.server.catalogue.rounds.rosters import next_round, stands_still
from paramserver.server.catalogue.state import Member, ModelId, ModelRecord

SILENT_MS_MIN = 500
"""A member on a roster counts as lost once it has been silent for this long, or for the grace period if that is longer.
"""
LIVE_WAIT_MS = 20_000
"""How long a round waits for a live member beyond the duration of the slowest member's local steps."""
STANDS_BY_MS = 1000
"""A member is late if the latest roster was made without it. While a late member waits for the next weights, it reports
at least this often.
"""


@dataclass(frozen=True, slots=True)
class ReadyNotice:
    """A member's report that it is ready for a round."""

    round: int
    member: Member
    heard_ms: int
    local_ms: int | None = None
    """The duration of the member's local steps, or None if the member waits only for the grace period."""


@dataclass(frozen=True, slots=True)
class RoundStart:
    """The time `at_ms` at which this leader first saw a round's roster.

    `after_ms` is the time between the previous roster and this one, or 0 if this leader did not see the previous one.
    """

    round: int
    at_ms: int
    after_ms: int


@dataclass(frozen=True, slots=True)
class RosterProgress:
    """The progress of the next roster. `closes_in_ms` is None while too few members are ready."""

    missing: tuple[int, ...]
    closes_in_ms: int | None


class RoundReadiness:
    """The members' reports during one term of the leader. All times are in milliseconds of the monotonic clock."""

    def __init__(self) -> None:
        self._offers: dict[ModelId, dict[int, ReadyNotice]] = {}
        """The latest report of each member, by model and rank."""
        self._enough: dict[ModelId, tuple[int, int]] = {}
        """For each model, the number of its next round, and the time at which `min_workers` members became ready for
        that round.
        """
        self._view: dict[ModelId, tuple[int, int]] = {}
        """For each model, the number of its current view, and the time from which its members' silence is measured.
        Each new roster creates a new view.
        """
        self._begun: dict[ModelId, RoundStart] = {}
        """The latest round that has a roster."""
        self._over: dict[ModelId, int] = {}
        """The last round that is known to have ended."""

    def ready(self, model: ModelRecord, round_: int, member: Member, now_ms: int, local_ms: int | None = None) -> None:
        # If no member has been waiting for the round to finish, restart the timer that detects silent members.
        if not self._waiting(model, now_ms):
            self._view[model.model] = model.view.number, now_ms
        self._offers.setdefault(model.model, {})[member.rank] = ReadyNotice(round_, member, now_ms, local_ms)
        self._check_members(model, now_ms)

    def over(self, model: ModelId, round_: int) -> None:
        """Record that the data groups have completed the round."""
        self._over[model] = round_

    def forget(self, model: ModelId) -> None:
        """Drop the state of a deleted model."""
        self._offers.pop(model, None)
        self._enough.pop(model, None)
        self._view.pop(model, None)
        self._begun.pop(model, None)
        self._over.pop(model, None)

    @property
    def models(self) -> tuple[ModelId, ...]:
        """The models whose members have reported to this leader."""
        return tuple(self._offers)

    def _check_members(self, model: ModelRecord, now_ms: int) -> Mapping[int, Member]:
        """Update the model's timers, and return the members that are ready for the next round."""
        offers = self._offers.setdefault(model.model, {})
        for rank in [rank for rank, offer in offers.items() if not _holds(model, offer.member)]:
            del offers[rank]
        if self._view.get(model.model, (0, 0))[0] != model.view.number:
            self._view[model.model] = model.view.number, now_ms
        if model.rounds:
            before, latest = self._begun.get(model.model), model.rounds[-1].round
            if before is None or before.round != latest:
                self._begun[model.model] = RoundStart(
                    latest, now_ms, now_ms - before.at_ms if before is not None else 0
                )
        round_ = next_round(model)
        ready = {rank: offer.member for rank, offer in offers.items() if offer.round == round_}
        if len(ready) < model.spec.min_workers:
            self._enough.pop(model.model, None)
        elif self._enough.get(model.model, (-1, 0))[0] != round_:
            self._enough[model.model] = round_, now_ms
        return ready

    def standing(self, model: ModelRecord, now_ms: int) -> RosterProgress:
        ready: Collection[int] = self._check_members(model, now_ms)
        if stands_still(model):
            ready = self._waiting(model, now_ms)
        held = [rank for rank, lease in enumerate(model.leases) if lease.held]
        missing = tuple(rank for rank in held if rank not in ready and not self._silent(model, rank))
        if model.model not in self._enough:
            return RosterProgress(missing, None)
        left_ms = self._enough[model.model][1] + self._limit_ms(model) - now_ms
        return RosterProgress(missing, max(0, left_ms) if missing else 0)

    def _waits_for_live(self, model: ModelRecord) -> bool:
        """Return whether all members that have reported ask to wait for live leases."""
        offers = self._offers.get(model.model, {})
        return bool(offers) and all(offer.local_ms is not None for offer in offers.values())

    def _limit_ms(self, model: ModelRecord) -> int:
        """Return how long the next roster waits for missing members once `min_workers` are ready."""
        if not self._waits_for_live(model):
            return model.spec.grace_ms
        return LIVE_WAIT_MS + max(offer.local_ms or 0 for offer in self._offers[model.model].values())

    def _silent(self, model: ModelRecord, rank: int) -> bool:
        """Return whether the member missed the latest round and has not reported since.

        The next round does not wait for such a member, although its lease may last much longer.
        """
        if not model.rounds or rank not in model.rounds[-1].late:
            return False
        offer = self._offers.get(model.model, {}).get(rank)
        return offer is None or offer.heard_ms < self._begun[model.model].at_ms - STANDS_BY_MS

    def begin_with(self, model: ModelRecord, rank: int, now_ms: int) -> int:
        """Return the version of the weights from which a late member should train, to be in time for a later round.

        A member is late if the latest roster was made without it. Normally it should train from the version that the
        latest round produces. However, if that round began more than the grace period ago, a member that used this
        version would be late again. The member is then told to wait for the version after it. That is never needed
        if the next round waits for live members.

        A return value of 0 tells the member to start from any newer version. This happens if the other members cannot
        continue without the late member. It also happens if the latest round is taking longer than the previous round
        did.
        """
        self._check_members(model, now_ms)
        if not model.rounds or stands_still(model):
            return 0
        begun, grace_ms = self._begun[model.model], model.spec.grace_ms
        on = {member.rank: member.lease_epoch for member in model.rounds[-1].members}
        waiting = self._waiting(model, now_ms).keys() & on.keys()
        if waiting and len(waiting) < model.spec.min_workers and now_ms - begun.at_ms >= _silent_ms(model):
            return 0  # The round has lost too many members.
        if now_ms - begun.at_ms <= grace_ms or self._waits_for_live(model):
            return begun.round + 1
        offers = self._offers[model.model]
        at_work = [
            other
            for other, lease in enumerate(model.leases)
            if lease.held
            and other != rank
            and (on.get(other) == lease.epoch or (other in offers and offers[other].round == next_round(model)))
        ]
        soon = now_ms - begun.at_ms <= begun.after_ms + grace_ms
        return begun.round + 2 if soon and len(at_work) >= model.spec.min_workers else 0

    def due(self, model: ModelRecord, now_ms: int) -> SetRoster | None:
        """Return the roster to propose now, if any.

        The roster is usually for the next round. If the current round has lost members, the result is instead a
        replacement roster that omits them. Before the caller proposes a replacement, it must check that the round has
        not finished.
        """
        ready = self._check_members(model, now_ms)
        if stands_still(model) and (roster := self._without_lost(model, now_ms)):
            return roster
        if ready:
            closes = self.standing(model, now_ms).closes_in_ms
            return _roster(model, next_round(model), ready) if closes == 0 else None
        return self._without_lost(model, now_ms)

    def next_ms(self, model: ModelRecord, now_ms: int) -> int | None:
        """Return the time in ms after which the result of `due` may change even without a new report, or None."""
        ready = self._check_members(model, now_ms)
        if ready:
            return self.standing(model, now_ms).closes_in_ms
        return _silent_ms(model) // 4 if self._waiting(model, now_ms) else None

    def _waiting(self, model: ModelRecord, now_ms: int) -> dict[int, ReadyNotice]:
        """Return the members that have recently reported, and are waiting for the current round to finish."""
        if not model.rounds or self._over.get(model.model, -1) >= model.rounds[-1].round:
            return {}
        offers = self._offers.get(model.model, {})
        since_ms = now_ms - _silent_ms(model)
        return {
            rank: offer
            for rank, offer in offers.items()
            if offer.round == model.rounds[-1].round and offer.heard_ms > since_ms
        }

    def _without_lost(self, model: ModelRecord, now_ms: int) -> SetRoster | None:
        waiting = self._waiting(model, now_ms)
        if not waiting or now_ms - self._view[model.model][1] < _silent_ms(model):
            return None
        on = {member.rank: member.lease_epoch for member in model.rounds[-1].members}
        staying = {rank: offer.member for rank, offer in waiting.items() if on.get(rank) == offer.member.lease_epoch}
        if len(staying) == len(on) and not stands_still(model):
            return None
        if not stands_still(model) and self._awaits_silent(model, on.items() - _epochs(staying).items(), now_ms):
            return None
        # If too few members of the old roster remain, include the members that were late for this round.
        if len(staying) < model.spec.min_workers:
            staying = {rank: offer.member for rank, offer in waiting.items()}
        if len(staying) < model.spec.min_workers:
            return None
        return _roster(model, model.rounds[-1].round, staying)

    def _awaits_silent(self, model: ModelRecord, silent: Collection[tuple[int, int]], now_ms: int) -> bool:
        """Return whether the roster keeps its silent members for now. Each is given as its rank and lease epoch."""
        if not self._waits_for_live(model):
            return False
        offers, since_ms = self._offers[model.model], self._view[model.model][1]
        return any(
            now_ms - (offers[rank].heard_ms if rank in offers else since_ms) < LIVE_WAIT_MS
            for rank, epoch in silent
            if model.leases[rank].held and model.leases[rank].epoch == epoch
        )


def _epochs(members: Mapping[int, Member]) -> dict[int, int]:
    return {rank: member.lease_epoch for rank, member in members.items()}


def _silent_ms(model: ModelRecord) -> int:
    return max(SILENT_MS_MIN, model.spec.grace_ms)


def _holds(model: ModelRecord, member: Member) -> bool:
    lease = model.leases[member.rank]
    return lease.held and lease.epoch == member.lease_epoch


def _roster(model: ModelRecord, round_: int, members: Mapping[int, Member]) -> SetRoster:
    in_order = tuple(member for _, member in sorted(members.items()))
    return SetRoster(model.model, model.generation, model.view.number, round_, in_order)
