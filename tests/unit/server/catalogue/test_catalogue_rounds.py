"""When a round gets its roster, and who is on it (E2 roster-first, E4 lost-members)."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from paramserver.common.errors import Reason
from paramserver.server.catalogue.commands import CommandEnvelope, decode, encode
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.rounds.readiness import RoundReadiness
from paramserver.server.catalogue.rounds.rosters import set_roster
from paramserver.server.catalogue.state import Lease, Member, RoundRecord
from paramserver.wire.protos import RankView
from tests.unit.server.catalogue.rounds_helpers import MODEL, after, member, roster

STORED = Path(__file__).parents[3] / "compat" / "catalogue-rounds.snapshot"


def test_a_round_closes_at_once_when_all_are_ready() -> None:
    readiness = RoundReadiness()
    for rank in (2, 0):
        readiness.ready(MODEL, 0, member(rank), 0)
    assert readiness.due(MODEL, 0) is None
    readiness.ready(MODEL, 0, member(1), 5)
    assert readiness.due(MODEL, 5) == roster(member(0), member(1), member(2))


def test_with_enough_members_it_waits_for_the_grace() -> None:
    readiness = RoundReadiness()
    readiness.ready(MODEL, 0, member(0), 0)
    assert readiness.standing(MODEL, 5000).closes_in_ms is None, "one is too few"
    readiness.ready(MODEL, 0, member(2), 5000)
    standing = readiness.standing(MODEL, 5400)
    assert (standing.missing, standing.closes_in_ms) == ((1,), 600)
    assert readiness.due(MODEL, 5999) is None
    assert readiness.due(MODEL, 6000) == roster(member(0), member(2))


def test_a_member_that_fell_silent_is_waited_for_once() -> None:
    """Its lease may take long to end, and each round would wait for the grace."""
    readiness = RoundReadiness()
    model = after(MODEL, roster(member(0), member(1), member(2)))
    readiness.standing(model, 0)
    for round_, at_ms, missing in ((1, 5000, (1,)), (2, 12_000, ())):
        for rank in (0, 2):
            readiness.ready(model, round_, member(rank), at_ms)
        assert readiness.standing(model, at_ms).missing == missing
        model = after(model, roster(member(0), member(2), round_=round_, view=1 + round_))
        readiness.standing(model, at_ms + 1000)
    readiness.ready(model, 0, member(1), 15_000)  # it only stood still
    assert readiness.standing(model, 15_000).missing == (0, 1, 2)


def test_who_is_late_is_told_when_it_can_go_in_step_with_the_others() -> None:
    readiness = RoundReadiness()
    model = after(MODEL, roster(member(0), member(2)))
    readiness.ready(model, 0, member(1), 0)
    assert readiness.begin_with(model, 1, 5000) == 0, "nobody knows how long a round takes"
    model = after(model, roster(member(0), member(2), round_=1, view=2))
    readiness.ready(model, 0, member(1), 60_000)
    assert readiness.begin_with(model, 1, 61_000) == 2, "it can still catch up"
    assert readiness.begin_with(model, 1, 61_001) == 3
    assert readiness.begin_with(model, 1, 121_000) == 3
    assert readiness.begin_with(model, 1, 121_001) == 0, "the others take longer than before; they may never be done"
    alone = replace(model, leases=(MODEL.leases[0], MODEL.leases[1], Lease(3, 9), Lease()))
    assert readiness.begin_with(alone, 1, 70_000) == 0, "the other one needs it"
    readiness.ready(model, 1, member(0), 61_000)
    assert readiness.begin_with(model, 1, 61_001) == 0, "the round lost one of two, and needs it"


def test_a_member_whose_lease_has_ended_is_not_waited_for() -> None:
    readiness = RoundReadiness()
    readiness.ready(MODEL, 0, member(0), 0)
    readiness.ready(MODEL, 0, member(2), 0)
    gone = replace(MODEL, leases=(MODEL.leases[0], Lease(1, 8), MODEL.leases[2], Lease()))
    assert readiness.due(gone, 1) == roster(member(0), member(2))


def test_who_is_not_heard_of_is_taken_off_the_roster() -> None:
    readiness = RoundReadiness()
    begun = after(MODEL, roster(member(0), member(1), member(2)))
    for now_ms in (0, 400, 900):
        for rank in (0, 2):
            readiness.ready(begun, 0, member(rank), now_ms)
    assert readiness.due(begun, 999) is None
    assert readiness.due(begun, 1000) == roster(member(0), member(2), view=2)
    readiness.over(1, 0)
    assert readiness.due(begun, 1000) is None, "some have only not said that they are done"


def test_nobody_is_lost_while_nobody_is_heard_of() -> None:
    """A whole cluster without leaders is no member's fault: who is back first waits for the others."""
    readiness = RoundReadiness()
    begun = after(MODEL, roster(member(0), member(1), member(2)))
    for rank in (0, 1, 2):
        readiness.ready(begun, 0, member(rank), 0)
    for now_ms in (9000, 9400, 9900):
        readiness.ready(begun, 0, member(0), now_ms)
        readiness.ready(begun, 0, member(1), now_ms)
        assert readiness.due(begun, now_ms) is None
    assert readiness.due(begun, 10_000) == roster(member(0), member(1), view=2)


def test_a_round_that_lost_too_many_takes_those_that_were_late() -> None:
    readiness = RoundReadiness()
    begun = after(MODEL, roster(member(0), member(2)))
    readiness.ready(begun, 0, member(0), 0)
    for rank in (0, 1):
        readiness.ready(begun, 0, member(rank), 900)
    assert readiness.due(begun, 1000) == roster(member(0), member(1), view=2)


def test_a_roster_is_a_view_of_one_round_and_is_listed() -> None:
    first = after(MODEL, roster(member(0, 10), member(2, 30)))
    assert first.view == RankView(2, 0, (1, 0, 3, 0), (10, 0, 30, 0))
    assert first.rounds[0].late == (1,)
    second = after(first, roster(member(0), member(1), round_=1, view=2))
    assert [(one.round, one.view) for one in second.rounds] == [(0, 2), (1, 3)]


def test_a_roster_ends_before_it_is_made_again() -> None:
    """E7 listed-rounds: in between no block has the round, so it is known which had it with whom."""
    begun = after(MODEL, roster(member(0), member(1), member(2)))
    again = replace(roster(member(0), member(2), view=2), before=((0, 1),))
    assert set_roster(begun, again)[1].reason is Reason.INVALID
    ended = after(begun, roster(view=2))
    assert (ended.view, ended.rounds) == (RankView(3, 0, (0,) * 4), begun.rounds)
    assert set_roster(ended, roster(view=3))[1].reason is Reason.INVALID
    made = after(ended, replace(again, view=3))
    assert (made.view.number, [one.before for one in made.rounds]) == (4, [(), ((0, 1),)])
    assert after(made, roster(member(0), member(2), round_=1, view=4)).rounds[-1].round == 1


def test_another_leader_makes_the_roster_that_was_not_made_again() -> None:
    ended = after(after(MODEL, roster(member(0), member(1), member(2))), roster(view=2))
    readiness = RoundReadiness()
    for now_ms in (0, 900):
        for rank in (0, 1, 2):
            readiness.ready(ended, 0, member(rank), now_ms)
    assert readiness.standing(ended, 900).missing == ()
    assert readiness.due(ended, 999) is None, "somebody may not have been heard of yet"
    assert readiness.due(ended, 1000) == roster(member(0), member(1), member(2), view=3)


def test_a_roster_that_does_not_follow_is_refused() -> None:
    first = after(MODEL, roster(member(0), member(2)))
    for command, reason in (
        (roster(member(0), member(2), round_=1, view=1), Reason.STALE_EPOCH),
        (roster(member(0), member(2), round_=2, view=2), Reason.INVALID),
        (roster(member(0), round_=1, view=2), Reason.INVALID),
        (roster(member(0), member(0), round_=1, view=2), Reason.STALE_LEASE),
        (roster(member(0), replace(member(2), lease_epoch=2), round_=1, view=2), Reason.STALE_LEASE),
        (roster(member(0), member(2, 2**24 + 1), round_=1, view=2), Reason.INVALID),
    ):
        changed, answer = set_roster(first, command)
        assert (changed, answer.ok, answer.reason) == (first, False, reason)


def test_the_command_survives_its_bytes() -> None:
    command = roster(member(0), Member(2, 3, 7, 1 << 40), round_=9, view=4)
    for one in (command, replace(command, before=((0, 3), (7, 1)))):
        assert decode(encode(CommandEnvelope(one))) == CommandEnvelope(one)


def test_a_stored_snapshot_is_read() -> None:
    """As a server wrote it, with a round whose roster was made again."""
    copy = CatalogueMachine((1, 2, 3))
    copy.restore(iter([memoryview(STORED.read_bytes())]))
    (model,) = copy.models.values()
    both = tuple(Member(rank, 1, 10 + rank, 400) for rank in range(3))
    assert model.rounds == (RoundRecord(0, 2, both), RoundRecord(0, 4, both[:2], late=(2,), before=((0, 1),)))
    assert b"".join(map(bytes, copy.snapshot())) == STORED.read_bytes()
