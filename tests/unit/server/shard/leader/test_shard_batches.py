"""Waiting pushes share a log entry, and each remains an optimizer step of its own (Y5 batched-pushes)."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.admin.rescue_replay import Limit, Push, ReplayedGroup
from paramserver.common.checksum import crc32c
from paramserver.model.plan import StepPlan, encode_plan
from paramserver.model.spec import Mode
from paramserver.numerics.optimizers import adam
from paramserver.numerics.tables.batches import summed
from paramserver.numerics.tables.keys import distinct
from paramserver.server.shard.machine.batches import BATCH, BUNDLES, encode_batch, split_batch
from paramserver.server.shard.machine.commands import PinShard, encode
from paramserver.server.shard.machine.hashing import HASHED_EVERY, Coverage
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.rank_values import PutState
from paramserver.server.shard.machine.results import RejectReason, Updated, each
from paramserver.wire.frames import PushKind
from paramserver.wire.records import POSITION_KEY
from paramserver.wire.table_frames import pack
from tests.push_frames import PushFrame
from tests.unit.server.shard import kit

STORED = Path(__file__).resolve().parents[4] / "compat" / "shard-batch.command"
RANKS = 4
ASP = kit.model_spec(ranks=RANKS, blocks=1, optimizer=adam(0.5), mode=Mode.ASP)


def push(rank, step, **more):
    return encode(kit.update_command(ASP, 0, step, **{"contributors": 1 << rank, "count": 1, **more}))


def drawn_model(source):
    """Return a machine with one dense block and a table, in ASP or SSP, with or without parameter groups."""
    optimizer = source.choice([paramserver.adam(0.1), paramserver.adagrad(0.1), paramserver.sgd(0.1)])
    rules = source.choice([{}, {}, {"admit_after": 2, "expire_after_steps": 5}])
    table = paramserver.table(4, optimizer, max_rows=30, buckets=1, **rules)
    mode = source.choice([{"mode": Mode.ASP}, {"mode": Mode.SSP, "staleness": 1}])
    spec = replace(kit.model_spec(ranks=RANKS, blocks=1, optimizer=optimizer, **mode), tables=(table.named("ids"),))
    spec = replace(spec, param_groups=(optimizer,)) if source.random() < 0.5 else spec
    create, *opening = kit.opening_commands(spec)
    return [replace(create, parts=1), *opening]


def drawn_push(source, info, block, rank, step):
    """Encode a push as a leader does."""
    spec, values = info.create.spec, np.random.default_rng(source.getrandbits(32))
    kind = source.choice([PushKind.GRADIENT] * 4 + [PushKind.SKIP, PushKind.EMPTY])
    payload = values.standard_normal(info.layout.block_elements(block), np.float32).tobytes()
    if block:
        keys = distinct(values.integers(60, size=source.choice((0, 10, 40))))
        payload = b"".join(pack([summed(spec.tables[0], keys, values.standard_normal((len(keys.inverse), 4), "f"))]))
    payload = payload if kind is PushKind.GRADIENT else b""
    groups = tuple(replace(one, learning_rate=source.choice((0.5, 0.25))) for one in spec.param_groups)
    plan = encode_plan(StepPlan(groups))
    frame = PushFrame(block=block, step=step, kind=kind, payload=payload, crc=crc32c(payload), plan=plan)
    (command,) = kit.async_commands(info, rank, frame)
    return command


def state_of(machine):
    """A snapshot lists the latest digests, but a batch computes only the last one."""
    shard = machine.shards[kit.MODEL]
    shard.block_versions = [replace(one, digests=one.digests[-1:]) for one in shard.block_versions]
    readable = [(one.version, one.crc, one.previous_crc, one.earlier_crcs, one.clocks) for one in shard.block_versions]
    pinned = [kept and (kept.weights.tobytes(), [slot.tobytes() for slot in kept.slots]) for kept in shard.kept]
    return readable, pinned, b"".join(map(bytes, machine.snapshot()))


@pytest.mark.parametrize("seed", range(20))
def test_a_batch_gives_the_state_of_its_pushes_applied_one_by_one(seed):
    """Batches hold new pushes, repeated ones, gaps and pushes beyond the staleness limit. Pins come in between."""
    source = random.Random(seed)
    opening = drawn_model(source)
    batched, single, applied = kit.machine_with(opening), kit.machine_with(opening), 0
    for number in range(1, 25):
        block, pushes, expected = source.randrange(2), [], []
        for _ in range(source.randrange(1, 7)):
            shard, rank = single.shards[kit.MODEL], source.randrange(RANKS)
            step = max(0, shard.block_versions[block].clocks[rank] + source.choice((0, 0, 0, 0, -1, 1)))
            pushes.append(drawn_push(source, shard.info, block, rank, step))
            if isinstance(result := single.apply(kit.as_entry(pushes[-1])), Updated):
                expected += result.pushes
        results = each(batched.apply(kit.as_entry(encode_batch(pushes))))
        assert [one for result in results if isinstance(result, Updated) for one in result.pushes] == expected
        assert state_of(batched) == state_of(single)
        applied += len(expected)
        if source.random() < 0.2:
            for machine in (batched, single):
                machine.apply(kit.as_entry(PinShard(model=kit.MODEL, generation=1, number=number, step=0)))
    assert applied > 10


def position(rank, step, lease_epoch=1):
    target = {"model": kit.MODEL, "generation": 1, "rank": rank, "lease_epoch": lease_epoch}
    return encode(PutState(**target, step=step, key=POSITION_KEY, value=b"after %d" % step))


@pytest.mark.parametrize("seed", range(10))
def test_bundles_give_the_state_of_their_commands_applied_one_by_one(seed):
    source = random.Random(seed)
    opening = drawn_model(source)
    bundled, single = kit.machine_with(opening), kit.machine_with(opening)
    for _ in range(15):
        shard, commands = single.shards[kit.MODEL], []
        for rank in source.sample(range(RANKS), source.randint(1, RANKS)):
            step = max(0, shard.block_versions[0].clocks[rank] - (source.random() < 0.2))
            commands += [position(rank, step), *(drawn_push(source, shard.info, block, rank, step) for block in (0, 1))]
        for command in commands:
            single.apply(kit.as_entry(command))
        bundled.apply(kit.as_entry(encode_batch(commands, BUNDLES)))
        assert state_of(bundled) == state_of(single)
    assert len(bundled.shards[kit.MODEL].values.records) >= RANKS


def test_a_push_is_not_applied_without_its_position():
    machine = kit.machine_with(kit.opening_commands(ASP))
    commands = [position(0, 0, lease_epoch=7), position(1, 0), push(0, 0), push(1, 0)]
    machine.apply(kit.as_entry(encode_batch(commands, BUNDLES)))
    shard = machine.shards[kit.MODEL]
    assert (shard.block_versions[0].clocks, [one.rank for one in shard.values.records]) == ((0, 1, 0, 0), [1])


def test_the_stored_bundle_is_applied_and_matches_the_encoding():
    ones = np.ones(kit.Layout(ASP).block_elements(0), np.float32)
    stored = STORED.with_name("shard-bundle.command").read_bytes()
    assert stored == encode_batch([position(2, 0), push(2, 0, values=ones)], BUNDLES)
    shard = kit.machine_with([*kit.opening_commands(ASP), stored]).shards[kit.MODEL]
    assert (shard.block_versions[0].clocks, shard.values.newest(POSITION_KEY, 2, 0).value) == ((0, 0, 1, 0), b"after 0")


@pytest.mark.usefixtures("scheduled_hashing")
def test_batches_of_any_size_do_not_evade_the_digests():
    """No batch ends at a version that is due, because each has as many pushes as there are versions per digest."""
    machine = ShardMachine(kit.GROUP)
    for command in (*kit.opening_commands(ASP), push(0, 0)):
        machine.apply(kit.as_entry(command))
    (result,) = each(machine.apply(kit.as_entry(encode_batch([push(1, step) for step in range(HASHED_EVERY)]))))
    assert (result.version, result.coverage) == (HASHED_EVERY + 1, Coverage.STATE)
    assert result.digest == machine.shards[kit.MODEL].state_digest(0, result.version, result.weights)


def test_the_stored_batch_is_applied_and_matches_the_encoding():
    ones = np.ones(kit.Layout(ASP).block_elements(0), np.float32)
    assert STORED.read_bytes() == encode_batch([push(2, 0, values=ones), push(0, 0, kind=PushKind.SKIP)])
    machine = kit.machine_with([*kit.opening_commands(ASP), STORED.read_bytes()])
    assert machine.shards[kit.MODEL].block_versions[0].clocks == (1, 0, 1, 0)


@pytest.mark.parametrize(
    "payload",
    [
        bytes([BATCH]),
        encode_batch([]),
        encode_batch([push(0, 0)])[:-64],
        encode_batch([push(0, 0)]) + bytes(64),
        encode_batch([encode_batch([push(0, 0)])]),
        encode_batch([push(0, 0), push(1, 0, staged=True)]),
        encode_batch([push(0, 0), push(1, 0, model=kit.MODEL + 1)]),
        encode_batch([encode(kit.opening_commands(ASP)[-1])]),
        encode_batch([position(0, 0), push(0, 0)]),
        encode_batch([position(0, 0)], BUNDLES),
        encode_batch([position(0, 0), push(0, 0, model=kit.MODEL + 1)], BUNDLES),
    ],
    ids=[
        *("no header", "empty", "short", "long", "nested", "staged", "two models", "no update"),
        *("position in a batch", "only a position", "another model's position"),
    ],
)
def test_a_malformed_batch_has_no_effect(payload):
    machine = kit.machine_with(kit.opening_commands(ASP))
    assert machine.apply(kit.as_entry(payload)).reason is RejectReason.MALFORMED
    assert machine.shards[kit.MODEL].block_versions[0].version == 0


def test_a_rescue_can_stop_within_a_batch():
    group = ReplayedGroup(kit.GROUP, {kit.MODEL: Limit(2, {kit.GROUP: 2}, clocks=(0, 1, 0, 1))})
    for command in (*kit.opening_commands(ASP), encode_batch([push(3, 0), push(1, 0), push(0, 0)])):
        group.apply(kit.as_entry(command))
    assert group.histories[kit.MODEL].changes == [Push(0, 3, 0), Push(0, 1, 0)]
    assert group.shards[kit.MODEL].block_versions[0].clocks == (0, 1, 0, 1)


# --- the leader


def pushing_ranks(**frame):
    """Return a leader, and its ranks after each has pushed once."""
    node, spec = kit.started(ranks=RANKS, blocks=1, mode=Mode.ASP)
    ranks = [kit.Rank(node, spec, rank) for rank in range(RANKS)]
    for rank in ranks:
        rank.push(0, 0, **(frame if rank.rank == 2 else {}))
    return node, ranks


def pending_pushes(node):
    return [len(split_batch(entry.payload)) if entry.payload[0] == BUNDLES else 1 for entry, _ in node.log.pending]


def commit(node):
    node.log.commit()
    node.apply()


def test_a_lone_push_is_proposed_at_once_and_those_behind_it_share_an_entry():
    node, ranks = pushing_ranks()
    assert pending_pushes(node) == [1]
    assert not node.leader.drained()
    commit(node)
    assert pending_pushes(node) == [3]
    assert node.leader.drained()
    commit(node)
    assert [rank.replies.seen for rank in ranks] == [[(0, 1, "APPLIED")]] + [[(0, 4, "APPLIED")]] * 3
    assert node.leader.sum_window.bytes == 0


def test_pushes_that_arrive_while_the_loop_is_busy_join_the_next_entry():
    node, spec = kit.started(ranks=RANKS, blocks=1, mode=Mode.ASP)
    ranks, scheduled = [kit.Rank(node, spec, rank) for rank in range(RANKS)], []
    node.leader.after_input = scheduled.append
    ranks[0].push(0, 0)
    commit(node)
    assert not scheduled, "a lone rank never waits"
    for rank, step in (ranks[0], 1), (ranks[1], 0):
        rank.push(step, 0)
    commit(node)
    for rank in ranks[2:]:
        rank.push(0, 0)
        scheduled.pop()()
        assert (pending_pushes(node), node.leader.drained()) == ([], False)
    scheduled.pop()()
    assert (pending_pushes(node), scheduled) == ([3], [])


def test_a_rejected_push_does_not_affect_those_that_wait_with_it():
    node, ranks = pushing_ranks(crc=1)
    node.settle()
    assert [rank.replies.refusal is not None for rank in ranks] == [False, False, True, False]
    assert node.machine.shards[kit.MODEL].block_versions[0].clocks == (1, 1, 0, 1)


def rank_with_a_run(**last):
    """Return a leader, and a rank that has sent two blocks and a position as one run."""
    node, spec = kit.started(ranks=RANKS, blocks=2, mode=Mode.ASP)
    rank = kit.Rank(node, spec)
    rank.send(rank.frame(0, 0), replace(rank.frame(0, 1, position=b"here"), **last))
    return node, rank


@pytest.mark.parametrize(("lacking", "commands"), [((), 2), ((3,), 3)])
def test_a_run_is_one_entry_with_its_position_and_gets_one_response(lacking, commands):
    """While a replica lacks runs, the entry has one command per block."""
    node, spec = kit.started(ranks=RANKS, blocks=2, mode=Mode.ASP)
    node.leader.lacking = lambda _: lacking
    rank = kit.Rank(node, spec)
    rank.push_run(0, 0, 1, position=b"here")
    assert pending_pushes(node) == [commands]
    node.settle()
    assert (len(rank.replies.replies), rank.replies.seen) == (1, [(0, 1, "APPLIED"), (1, 1, "APPLIED")])
    assert node.machine.shards[kit.MODEL].values.newest(POSITION_KEY, 0, 0).value == b"here"
    assert node.leader.sum_window.bytes == 0


@pytest.mark.parametrize(
    "fault",
    [{"crc": 1}, {"payload": b"short"}, {"kind": PushKind.RELEASE}, {"position": bytes(17 << 10)}],
    ids=lambda one: min(one),
)
def test_no_part_of_a_rejected_run_is_logged(fault):
    node, rank = rank_with_a_run(**fault)
    node.settle()
    shard = node.machine.shards[kit.MODEL]
    assert rank.replies.refusal is not None
    assert (shard.highest_version, shard.values.records, node.leader.sum_window.bytes) == (0, (), 0)


@pytest.mark.parametrize(("blocks", "entries"), [((0, 1, 2), [2]), ((0, 2), [1, 2])])
def test_a_bundle_of_the_previous_release_is_a_run_with_a_reply_per_block(blocks, entries):
    node, spec = kit.started(ranks=RANKS, blocks=3, mode=Mode.ASP)
    rank = kit.Rank(node, spec)
    rank.push(0, *blocks[:-1], bundled=True)
    assert pending_pushes(node) == []
    rank.push(0, blocks[-1], position=b"here")
    assert pending_pushes(node) == entries
    node.settle()
    assert [(one.block, len(one.blocks), one.bundles) for one in rank.replies.replies] == [(b, 1, True) for b in blocks]
    assert node.machine.shards[kit.MODEL].values.newest(POSITION_KEY, 0, 0).value == b"here"


def test_a_resent_run_may_have_applied_pending_and_new_blocks():
    node, spec = kit.started(ranks=RANKS, blocks=3, mode=Mode.ASP)
    first = kit.Rank(node, spec)
    first.push(0, 0)
    node.settle()
    first.push(0, 1)
    again = kit.Rank(node, spec)
    again.push_run(0, 0, 1, 2)
    assert pending_pushes(node) == [1, 1]
    node.settle()
    assert again.replies.seen == [(0, 1, "DUPLICATE"), (1, 1, "APPLIED"), (2, 1, "APPLIED")]
    assert (node.versions(), node.leader.sum_window.bytes) == ([1, 1, 1], 0)


def leader_of_a_table(loop_bytes):
    table = paramserver.table(4, paramserver.adagrad(0.1), max_rows=30, buckets=1).named("ids")
    spec = replace(kit.model_spec(ranks=RANKS, blocks=1, mode=Mode.SSP, staleness=1), tensors=(), tables=(table,))
    create, *opening = kit.opening_commands(spec)
    log = kit.Log()
    log.add(replace(create, parts=1), *opening)
    node = kit.Node(log, loop_bytes=loop_bytes)
    node.lead()
    return node, [kit.Rank(node, spec, rank) for rank in range(RANKS)]


@pytest.mark.parametrize("seed", range(10))
def test_the_loop_and_the_sum_thread_give_the_same_entries_and_responses(seed):
    """Some pushes are repeated, corrupt or not finite, and some ranks wait for the staleness limit."""

    def run(loop_bytes):
        source, values, sent = random.Random(seed), np.random.default_rng(seed), []
        node, ranks = leader_of_a_table(loop_bytes)
        node.thread.at_once = loop_bytes == 1
        for _ in range(60):
            rank, shard = source.choice(ranks), node.machine.shards[kit.MODEL]
            gradients = values.standard_normal((5, 4), "f") * source.choice([1] * 40 + [np.inf])
            payload = b"".join(pack([summed(rank.spec.tables[0], distinct(values.integers(20, size=5)), gradients)]))
            step = max(0, shard.block_versions[0].clocks[rank.rank] + source.choice([0] * 20 + [-1]))
            crc, position = crc32c(payload) ^ (source.random() < 0.02), source.choice((b"", b"here"))
            if rank.replies.refusal is not None:
                sent.append((rank.replies.seen, rank.replies.refusal.message))
                ranks[rank.rank] = rank = kit.Rank(node, rank.spec, rank.rank)
            rank.send(PushFrame(step=step, payload=payload, crc=crc, position=position))
            sent += [bytes(entry.payload) for entry, _ in node.log.pending]
            if source.random() < 0.6:
                node.settle()
        assert node.versions()[0] > 0
        return sent, [rank.replies.seen for rank in ranks]

    assert run(1 << 20) == run(1)


def test_a_batch_that_a_busy_log_rejected_is_proposed_again():
    node, _ = pushing_ranks()
    node.log.busy = True
    commit(node)
    assert (pending_pushes(node), node.leader.drained()) == ([], False)
    node.log.busy = False
    node.apply()
    node.settle()
    assert node.machine.shards[kit.MODEL].block_versions[0].clocks == (1,) * RANKS
