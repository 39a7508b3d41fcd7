"""When a round gets its roster (member list), and which workers are on it (E2 roster-first, E4 lost-members)."""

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
from tests.unit.server.catalogue.logs import in_current_format
from tests.unit.server.catalogue.rounds_helpers import MODEL, after, member, roster

STORED = Path(__file__).parents[3] / "compat" / "catalogue-rounds.snapshot"


def test_a_round_closes_at_once_when_all_are_ready() -> None:
    readiness = RoundReadiness()
    for rank in (2, 0):
        readiness.ready(MODEL, 0, member(rank), 0)
    assert readiness.due(MODEL, 0) is None
    readiness.ready(MODEL, 0, member(1), 5)
    assert readiness.due(MODEL, 5) == roster(member(0), member(1), member(2))


def test_round_closes_a_grace_period_after_min_workers_are_ready() -> None:
    """The second of three workers becomes ready at 5,000 ms, which starts the grace period. At 6,000 ms, the round
    is due without the third.
    """
    readiness = RoundReadiness()
    readiness.ready(MODEL, 0, member(0), 0)
    assert readiness.standing(MODEL, 5000).closes_in_ms is None, "one worker cannot close a round"
    readiness.ready(MODEL, 0, member(2), 5000)
    standing = readiness.standing(MODEL, 5400)
    assert (standing.missing, standing.closes_in_ms) == ((1,), 600)
    assert readiness.due(MODEL, 5999) is None
    assert readiness.due(MODEL, 6000) == roster(member(0), member(2))


def test_silent_member_delays_only_one_round() -> None:
    """Rank 1 stops responding but keeps its lease. Only the next round waits for it, until it reports again."""
    readiness = RoundReadiness()
    model = after(MODEL, roster(member(0), member(1), member(2)))
    readiness.standing(model, 0)
    for round_, at_ms, missing in ((1, 5000, (1,)), (2, 12_000, ())):
        for rank in (0, 2):
            readiness.ready(model, round_, member(rank), at_ms)
        assert readiness.standing(model, at_ms).missing == missing
        model = after(model, roster(member(0), member(2), round_=round_, view=1 + round_))
        readiness.standing(model, at_ms + 1000)
    readiness.ready(model, 0, member(1), 15_000)  # Rank 1 was only stalled.
    assert readiness.standing(model, 15_000).missing == (0, 1, 2)


def test_late_worker_is_assigned_the_round_it_can_rejoin() -> None:
    """A late worker gets the next round or the one after, depending on its delay. It gets no round (0) if the timing
    is unknown or it is needed now.
    """
    readiness = RoundReadiness()
    model = after(MODEL, roster(member(0), member(2)))
    readiness.ready(model, 0, member(1), 0)
    assert readiness.begin_with(model, 1, 5000) == 0, "the duration of a round is not known yet"
    model = after(model, roster(member(0), member(2), round_=1, view=2))
    readiness.ready(model, 0, member(1), 60_000)
    assert readiness.begin_with(model, 1, 61_000) == 2, "the worker can still catch up"
    assert readiness.begin_with(model, 1, 61_001) == 3
    assert readiness.begin_with(model, 1, 121_000) == 3
    assert readiness.begin_with(model, 1, 121_001) == 0, "the other workers are overdue and may never finish"
    alone = replace(model, leases=(MODEL.leases[0], MODEL.leases[1], Lease(3, 9), Lease()))
    assert readiness.begin_with(alone, 1, 70_000) == 0, "the only other worker needs this one"
    readiness.ready(model, 1, member(0), 61_000)
    assert readiness.begin_with(model, 1, 61_001) == 0, "the round lost a member and needs this one"


def test_a_member_whose_lease_has_ended_is_not_waited_for() -> None:
    readiness = RoundReadiness()
    readiness.ready(MODEL, 0, member(0), 0)
    readiness.ready(MODEL, 0, member(2), 0)
    gone = replace(MODEL, leases=(MODEL.leases[0], Lease(1, 8), MODEL.leases[2], Lease()))
    assert readiness.due(gone, 1) == roster(member(0), member(2))


def test_silent_member_is_dropped_from_the_roster() -> None:
    """Rank 1 is silent for the grace period, so a roster without it is due, unless the round has already finished."""
    readiness = RoundReadiness()
    begun = after(MODEL, roster(member(0), member(1), member(2)))
    for now_ms in (0, 400, 900):
        for rank in (0, 2):
            readiness.ready(begun, 0, member(rank), now_ms)
    assert readiness.due(begun, 999) is None
    assert readiness.due(begun, 1000) == roster(member(0), member(2), view=2)
    readiness.over(1, 0)
    assert readiness.due(begun, 1000) is None, "a finished round keeps its roster"


def test_cluster_outage_does_not_count_against_members() -> None:
    """All members are silent for 9 s. The grace period starts again when the first of them returns."""
    readiness = RoundReadiness()
    begun = after(MODEL, roster(member(0), member(1), member(2)))
    for rank in (0, 1, 2):
        readiness.ready(begun, 0, member(rank), 0)
    for now_ms in (9000, 9400, 9900):
        readiness.ready(begun, 0, member(0), now_ms)
        readiness.ready(begun, 0, member(1), now_ms)
        assert readiness.due(begun, now_ms) is None
    assert readiness.due(begun, 10_000) == roster(member(0), member(1), view=2)


def test_late_worker_replaces_a_lost_member_below_min_workers() -> None:
    readiness = RoundReadiness()
    begun = after(MODEL, roster(member(0), member(2)))
    readiness.ready(begun, 0, member(0), 0)
    for rank in (0, 1):
        readiness.ready(begun, 0, member(rank), 900)
    assert readiness.due(begun, 1000) == roster(member(0), member(1), view=2)


def test_each_roster_creates_a_view_and_a_history_record() -> None:
    first = after(MODEL, roster(member(0, 10), member(2, 30)))
    assert first.view == RankView(2, 0, (1, 0, 3, 0), (10, 0, 30, 0))
    assert first.rounds[0].late == (1,)
    second = after(first, roster(member(0), member(1), round_=1, view=2))
    assert [(round_record.round, round_record.view) for round_record in second.rounds] == [(0, 2), (1, 3)]


def test_roster_must_end_before_it_is_replaced() -> None:
    """An empty roster must come between two rosters of one round. No block applies the round meanwhile, so each
    block's members are known (E7 listed-rounds).
    """
    begun = after(MODEL, roster(member(0), member(1), member(2)))
    again = replace(roster(member(0), member(2), view=2), before=((0, 1),))
    assert set_roster(begun, again)[1].reason is Reason.INVALID
    ended = after(begun, roster(view=2))
    assert (ended.view, ended.rounds) == (RankView(3, 0, (0,) * 4), begun.rounds)
    assert set_roster(ended, roster(view=3))[1].reason is Reason.INVALID
    replaced = after(ended, replace(again, view=3))
    assert (replaced.view.number, [round_record.before for round_record in replaced.rounds]) == (4, [(), ((0, 1),)])
    assert after(replaced, roster(member(0), member(2), round_=1, view=4)).rounds[-1].round == 1


def test_new_leader_replaces_a_roster_that_its_predecessor_ended() -> None:
    """The new leader finds an ended roster. It waits for the grace period and then proposes all ready members."""
    ended = after(after(MODEL, roster(member(0), member(1), member(2))), roster(view=2))
    readiness = RoundReadiness()
    for now_ms in (0, 900):
        for rank in (0, 1, 2):
            readiness.ready(ended, 0, member(rank), now_ms)
    assert readiness.standing(ended, 900).missing == ()
    assert readiness.due(ended, 999) is None, "a member may not have reported yet"
    assert readiness.due(ended, 1000) == roster(member(0), member(1), member(2), view=3)


def test_invalid_roster_is_rejected() -> None:
    """A stale view or lease, a skipped round, too few or duplicate members, or an excessive weight leaves the model
    unchanged.
    """
    first = after(MODEL, roster(member(0), member(2)))
    for command, reason in (
        (roster(member(0), member(2), round_=1, view=1), Reason.STALE_EPOCH),
        (roster(member(0), member(2), round_=2, view=2), Reason.INVALID),
        (roster(member(0), round_=1, view=2), Reason.INVALID),
        (roster(member(0), member(0), round_=1, view=2), Reason.STALE_LEASE),
        (roster(member(0), replace(member(2), lease_epoch=2), round_=1, view=2), Reason.STALE_LEASE),
        (roster(member(0), member(2, 2**24 + 1), round_=1, view=2), Reason.INVALID),
    ):
        changed, result = set_roster(first, command)
        assert (changed, result.ok, result.reason) == (first, False, reason)


def test_roster_command_round_trips() -> None:
    command = roster(member(0), Member(2, 3, 7, 1 << 40), round_=9, view=4)
    for variant in (command, replace(command, before=((0, 3), (7, 1)))):
        assert decode(encode(CommandEnvelope(variant))) == CommandEnvelope(variant)


def test_stored_snapshot_with_rounds_round_trips() -> None:
    """The fixture holds a round whose roster was replaced. It is restored and rewritten byte for byte."""
    copy = CatalogueMachine((1, 2, 3))
    copy.restore(iter([memoryview(STORED.read_bytes())]))
    (model,) = copy.models.values()
    both = tuple(Member(rank, 1, 10 + rank, 400) for rank in range(3))
    assert model.rounds == (RoundRecord(0, 2, both), RoundRecord(0, 4, both[:2], late=(2,), before=((0, 1),)))
    assert b"".join(map(bytes, copy.snapshot())) == in_current_format(STORED)
