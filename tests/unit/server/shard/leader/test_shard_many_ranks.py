"""More than 64 ranks in a data group, and streams that stay open when the view changes (S8 views)."""

import struct
from pathlib import Path

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.model.plan import StepPlan, encode_plan
from paramserver.model.spec import Mode
from paramserver.numerics.optimizers import sgd
from paramserver.server.shard.leader.releases import Releases
from paramserver.server.shard.machine.commands import SetView, decode, encode
from paramserver.server.shard.machine.rank_values import NO_VALUES, AddGathered, ValuesRejected
from paramserver.server.shard.machine.results import RejectReason
from paramserver.server.shard.machine.tables.commands import UpdateRows, decode_rows, encode_rows
from paramserver.wire.frames import PushKind
from tests.push_frames import PushFrame
from tests.unit.server.shard import kit
from tests.unit.server.shard.kit import MODEL, Rank, expected_weights, same_bits, started, view_of

COMPAT = Path(__file__).resolve().parents[4] / "compat"
REWIND = PushFrame(kind=PushKind.REWIND)


def set_view(node, spec, number, epochs):
    node.log.add(SetView(model=MODEL, generation=1, view=view_of(spec, number, epochs)))
    node.apply()


def statuses(rank):
    return [frame.status.name for frame in rank.replies.frames]


def gathered(rank, value=b""):
    return AddGathered(model=MODEL, generation=1, rank=rank, lease_epoch=1, position=0, key="k", value=value)


def stored_commands():
    """Rank 69 of an asynchronous model pushes, and completes a gather from which all others are absent."""
    spec = kit.model_spec(ranks=70, blocks=1, mode=Mode.ASP)
    push = kit.update_command(spec, 0, 0, kind=PushKind.SKIP, contributors=1 << 69, count=1)
    return [*kit.opening_commands(spec), push, gathered(69).with_absent((1 << 69) - 1)]


# --- more than 64 ranks


@pytest.mark.parametrize("ranks", [65, 1024])
def test_a_held_step_of_many_ranks_equals_the_reference(ranks):
    """Up to 1,024 ranks push with a hold. Nothing is logged until the last one releases the step, and the weights
    match the reference.
    """
    node, spec = started(ranks=ranks, blocks=1, options=kit.LeaderOptions(streams_max=ranks))
    everyone = [Rank(node, spec, rank) for rank in reversed(range(ranks))]
    for rank in everyone:
        rank.push(0, 0, hold=True)
    for rank in everyone:
        assert node.log.pending == []
        rank.push(0, 0, kind=PushKind.RELEASE)
    node.settle()
    assert same_bits(node.weights(0), expected_weights(spec, 0, 1))


def test_apply_checks_the_contributors_of_many_ranks():
    spec = kit.model_spec(ranks=70, blocks=1)
    command = kit.update_command(spec, 0, 0, kind=PushKind.SKIP, contributors=(1 << 69) - 1)
    assert kit.machine_with(kit.opening_commands(spec)).apply(kit.as_entry(command)).reason is RejectReason.CONTRIBUTORS


@pytest.mark.parametrize("rank", [0, 63, 64, 1023])
def test_an_asynchronous_update_names_its_rank(rank):
    block = kit.update_command(kit.model_spec(), 0, 0, kind=PushKind.SKIP, contributors=1 << rank)
    assert decode(encode(block)) == block
    fields = {name: getattr(block, name) for name in ("model", "generation", "view", "block", "step", "kind", "count")}
    rows = UpdateRows(**fields, contributors=1 << rank, elements=0, piece=0, pieces=1, checksum=0)
    assert decode_rows(encode_rows(rows)).contributors == 1 << rank


def test_stored_commands_of_many_ranks_are_applied():
    """The 70-rank commands in tests/compat advance the last rank's clock and complete a gather. The last two match
    the current encoding byte for byte.
    """
    data, commands = (COMPAT / "shard-ranks.commands").read_bytes(), []
    while data:
        end = 4 + struct.unpack_from("<I", data)[0]
        commands.append(data[4:end])
        data = data[end:]
    assert commands[-2:] == [bytes(encode(command)) for command in stored_commands()[-2:]]
    shard = kit.machine_with(commands).shards[MODEL]
    assert shard.block_versions[0].clocks == (0,) * 69 + (1,)
    assert shard.values.gathered[0, "k"].complete


def test_gather_value_size_is_limited_to_fit_one_message():
    everyone = (1 << 1024) - 1
    NO_VALUES.with_gathered(gathered(0, bytes(4096)), everyone, 0)
    with pytest.raises(ValuesRejected, match="the limits are 4096"):
        NO_VALUES.with_gathered(gathered(0, bytes(4097)), everyone, 0)


def test_a_gather_wakes_its_waiters_only_when_it_is_complete():
    """Seventy ranks contribute to a gather one at a time. The waiter is woken once, after the last contribution."""
    node, _ = started(ranks=70, blocks=1)
    woken = []
    with node.leader.gathers.waiting(gathered(0), lambda: woken.append(rank)):
        for rank in range(70):
            node.log.add(gathered(rank))
            node.apply()
    assert woken == [69]


# --- streams and views


def test_ranks_that_join_one_by_one_send_their_gradient_once():
    """Four ranks each cause a new view and push. The open sum survives every view change, so no rank has to resend."""
    node, spec = started(ranks=4, blocks=1)
    everyone = []
    for rank in range(4):
        set_view(node, spec, 2 + rank, (2,) * (rank + 1) + (1,) * (3 - rank))
        everyone.append(Rank(node, spec, rank, lease_epoch=2, resends=True))  # Its hello names an old view.
        everyone[-1].push(0, 0)
    node.settle()
    assert [statuses(rank) for rank in everyone] == [["APPLIED"]] * 4
    assert same_bits(node.weights(0), expected_weights(spec, 0, 1))


def test_a_returning_rank_makes_the_others_resend_on_their_open_streams():
    """Rank 1 is replaced after it has contributed. Only the other contributor is asked to resend, and the old
    gradient does not affect the result.
    """
    node, spec = started(ranks=3, blocks=2)
    staying, replaced, idle = (Rank(node, spec, rank, resends=True) for rank in range(3))
    staying.push(0, 0)
    replaced.push(0, 0, values=kit.gradient(spec, step=9, rank=1, block=0))
    set_view(node, spec, 2, (1, 2, 1))
    assert replaced.replies.refusal.reason is Reason.VIEW_CHANGED
    assert (statuses(staying), statuses(idle)) == (["RESEND"], [])
    staying.push(0, 1)  # It was sent before the rank received RESEND.
    staying.send(REWIND)
    for rank in (staying, idle, Rank(node, spec, 1, view=2, lease_epoch=2)):
        rank.push(0, 0, 1)
    node.settle()
    assert statuses(staying) == ["RESEND", "APPLIED", "APPLIED"]
    assert all(same_bits(node.weights(block), expected_weights(spec, block, 1)) for block in (0, 1))


def test_complete_sum_must_be_resent_after_a_view_change():
    node, spec = started(ranks=1, blocks=1)
    rank = Rank(node, spec, resends=True)
    rank.push(0, 0, hold=True)
    set_view(node, spec, 2, (1,))
    assert statuses(rank) == ["RESEND"]


def test_view_change_drops_only_the_releases_that_it_invalidates():
    """Rank 1's norm depends on the view, and rank 2 is replaced. Only rank 0's release remains, and its norm still
    rejects a conflicting one.
    """
    releases = Releases()
    for rank in range(3):
        releases.add(rank, 5, 1.0, of_view=rank == 1)
    releases.view_changed(1 << 2)
    assert releases.missing(5, 0b111) == 0b110
    with pytest.raises(Refusal, match=r"rank 0 has 1\.0"):
        releases.add(1, 5, 2.0)


def test_dead_workers_step_plan_does_not_reject_a_new_worker():
    """A restarted worker's learning rate differs from one pushed in an earlier view. That is a conflict only if the
    other worker is alive and resends it.
    """
    node, spec = started(ranks=2, blocks=1, param_groups=(sgd(0.5),))
    old, new = (encode_plan(StepPlan(groups=(sgd(rate),))) for rate in (0.1, 0.2))
    dead = Rank(node, spec, 0, resends=True)
    dead.push(0, 0, plan=old)
    set_view(node, spec, 2, (1, 2))
    restarted = Rank(node, spec, 1, view=2, lease_epoch=2, resends=True)
    restarted.push(0, 0, plan=new)
    assert (statuses(dead), restarted.replies.refusal, restarted.held) == (["RESEND"], None, False)
    dead.send(REWIND)
    dead.push(0, 0, plan=old)
    assert restarted.replies.refusal.reason is Reason.CONFLICT


def test_an_asynchronous_push_is_resent_only_if_it_was_not_applied():
    """At a view change, one push is applied and one is pending. Only the pending push is resent, and each counts
    once.
    """
    node, spec = started(ranks=3, blocks=1, mode=Mode.SSP, staleness=0)
    applied, pending = Rank(node, spec, 0, resends=True), Rank(node, spec, 1, resends=True)
    applied.push(0, 0)
    node.settle()
    pending.push(0, 0)
    set_view(node, spec, 2, (1, 1, 2))
    node.settle()
    assert (statuses(applied), statuses(pending)) == ([], ["RESEND"])
    pending.send(REWIND)
    for rank in (pending, Rank(node, spec, 2, view=2, lease_epoch=2)):
        rank.push(0, 0)
    node.settle()
    assert (statuses(applied), node.machine.shards[MODEL].block_versions[0].clocks) == (["APPLIED"], (1, 1, 1))


def test_a_rewind_that_was_not_requested_is_rejected():
    node, spec = started()
    rank = Rank(node, spec, resends=True)
    rank.send(REWIND)
    assert rank.replies.refusal.field == "kind"
