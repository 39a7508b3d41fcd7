"""When a round gets its roster, and who is on it (E2 roster-first, E4 lost-members).

Owns what members of models in rounds have told this leader of group 0: that they are ready, with which weight, and when
they were last heard of. None of it is logged: members say it again until they are answered. Invariants: it only says
what to propose, apply decides; a member is ready for the round after the last one that it has seen the end of, so when
a roster is made every block has come to that round (E3 ready-has-seen). Must not know: how commands are proposed, data
groups.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.catalogue.commands import SetRoster
from paramserver.server.catalogue.rounds.rosters import next_round, stands_still
from paramserver.server.catalogue.state import Member, ModelId, ModelRecord

SILENT_MS_MIN = 500
"""A member on a roster that is not heard of for the grace, and at least so long, is lost."""
STANDS_BY_MS = 1000
"""One that was late, and waits for the next weights, is heard of at least so often."""


@dataclass(frozen=True, slots=True)
class ReadyNotice:
    """A member's word that it is ready."""

    round: int
    member: Member
    heard_ms: int


@dataclass(frozen=True, slots=True)
class RoundStart:
    """A round that this leader saw first with a roster at `at_ms`, and the one before `after_ms` earlier; 0: it did not
    see that one."""

    round: int
    at_ms: int
    after_ms: int


@dataclass(frozen=True, slots=True)
class RosterProgress:
    """How it stands with the round that has no roster yet. `closes_in_ms` None: too few are ready."""

    missing: tuple[int, ...]
    closes_in_ms: int | None


class RoundReadiness:
    """In one term of group 0's leader. All times in monotonic milliseconds of the host."""

    def __init__(self) -> None:
        self._offers: dict[ModelId, dict[int, ReadyNotice]] = {}
        """By rank."""
        self._enough: dict[ModelId, tuple[int, int]] = {}
        """(round, since when enough members are ready for it)."""
        self._view: dict[ModelId, tuple[int, int]] = {}
        """(number of the view, since when its members should be heard of)."""
        self._begun: dict[ModelId, RoundStart] = {}
        """The latest round with a roster."""
        self._over: dict[ModelId, int] = {}
        """The last round that is known to have ended."""

    def ready(self, model: ModelRecord, round_: int, member: Member, now_ms: int) -> None:
        if not self._waiting(model, now_ms):  # nobody was heard of, so it was not the others' fault
            self._view[model.model] = model.view.number, now_ms
        self._offers.setdefault(model.model, {})[member.rank] = ReadyNotice(round_, member, now_ms)
        self._look(model, now_ms)

    def over(self, model: ModelId, round_: int) -> None:
        """The data groups say that the round has ended."""
        self._over[model] = round_

    def forget(self, model: ModelId) -> None:
        """It was deleted."""
        self._offers.pop(model, None)
        self._enough.pop(model, None)
        self._view.pop(model, None)
        self._begun.pop(model, None)
        self._over.pop(model, None)

    @property
    def models(self) -> tuple[ModelId, ...]:
        """Those with members that were heard of."""
        return tuple(self._offers)

    def _look(self, model: ModelRecord, now_ms: int) -> Mapping[int, Member]:
        """Who is ready for the next round."""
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
        ready: Collection[int] = self._look(model, now_ms)
        if stands_still(model):
            ready = self._waiting(model, now_ms)
        held = [rank for rank, lease in enumerate(model.leases) if lease.held]
        missing = tuple(rank for rank in held if rank not in ready and not self._silent(model, rank))
        if model.model not in self._enough:
            return RosterProgress(missing, None)
        left_ms = self._enough[model.model][1] + model.spec.grace_ms - now_ms
        return RosterProgress(missing, max(0, left_ms) if missing else 0)

    def _silent(self, model: ModelRecord, rank: int) -> bool:
        """Whether the latest round waited for this member in vain, and nothing was heard of it since. The next one does
        not wait for it then, although its lease may take long to end."""
        if not model.rounds or rank not in model.rounds[-1].late:
            return False
        offer = self._offers.get(model.model, {}).get(rank)
        return offer is None or offer.heard_ms < self._begun[model.model].at_ms - STANDS_BY_MS

    def begin_with(self, model: ModelRecord, rank: int, now_ms: int) -> int:
        """The version with which a member that was late goes in step with the others: that of the latest round, or, if
        they have worked with it for longer than the grace, the one after. It would always be late otherwise. 0: any
        newer one, because the others need it, or do not get there as soon as the last time."""
        self._look(model, now_ms)
        if not model.rounds or stands_still(model):
            return 0
        begun, grace_ms = self._begun[model.model], model.spec.grace_ms
        on = {member.rank: member.lease_epoch for member in model.rounds[-1].members}
        waiting = self._waiting(model, now_ms).keys() & on.keys()
        if waiting and len(waiting) < model.spec.min_workers and now_ms - begun.at_ms >= _silent_ms(model):
            return 0  # the round lost too many
        if now_ms - begun.at_ms <= grace_ms:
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
        """The roster to propose now. One for the round of the present roster is made again without its lost members;
        the caller asks first whether that round has ended."""
        ready = self._look(model, now_ms)
        if stands_still(model) and (roster := self._without_lost(model, now_ms)):
            return roster
        if ready:
            closes = self.standing(model, now_ms).closes_in_ms
            return _roster(model, next_round(model), ready) if closes == 0 else None
        return self._without_lost(model, now_ms)

    def next_ms(self, model: ModelRecord, now_ms: int) -> int | None:
        """After so long `due` may have another answer, if nothing is heard meanwhile."""
        ready = self._look(model, now_ms)
        if ready:
            return self.standing(model, now_ms).closes_in_ms
        return _silent_ms(model) // 4 if self._waiting(model, now_ms) else None

    def _waiting(self, model: ModelRecord, now_ms: int) -> dict[int, ReadyNotice]:
        """Who was heard of lately, waiting for the end of the round that has a roster."""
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
        if len(staying) < model.spec.min_workers:  # then the round needs those that were late for it
            staying = {rank: offer.member for rank, offer in waiting.items()}
        if len(staying) < model.spec.min_workers:
            return None
        return _roster(model, model.rounds[-1].round, staying)


def _silent_ms(model: ModelRecord) -> int:
    return max(SILENT_MS_MIN, model.spec.grace_ms)


def _holds(model: ModelRecord, member: Member) -> bool:
    lease = model.leases[member.rank]
    return lease.held and lease.epoch == member.lease_epoch


def _roster(model: ModelRecord, round_: int, members: Mapping[int, Member]) -> SetRoster:
    in_order = tuple(member for _, member in sorted(members.items()))
    return SetRoster(model.model, model.generation, model.view.number, round_, in_order)
