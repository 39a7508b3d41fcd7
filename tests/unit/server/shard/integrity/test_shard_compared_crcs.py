"""Replicas that compare the CRC of most versions, and hash only some (D1 compared-digests)."""

import asyncio
import random

import pytest

from paramserver.numerics.optimizers import momentum
from paramserver.server.rpc import block_digests
from paramserver.server.shard.integrity.idle_hashing import IDLE_TICKS
from paramserver.server.shard.machine.hashing import HASHED_EVERY
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import PushKind
from tests.unit.server.shard.kit import GROUP, MODEL, flip
from tests.unit.server.shard.replicas import Replicas

pytestmark = pytest.mark.usefixtures("scheduled_hashing")
IDLE_MS = 100 * (IDLE_TICKS + 1)


def trained(steps=1, count=3, *, hashes_all=False):
    replicas = Replicas(count, optimizer=momentum(0.1, 0.9))
    for node in replicas.nodes.values():
        shard(node).returns_digests = hashes_all
    for step in range(steps):
        replicas.step(step)
        replicas.exchange_digests()
    return replicas


def shard(node):
    return node.machine.shards[MODEL]


def distrusted(replicas):
    return [number for number, node in replicas.nodes.items() if node.distrusted]


def skip_steps(replicas, steps):
    for step in steps:
        replicas.rank.push(step, 0, 1, 2, kind=PushKind.SKIP)
        replicas.apply()


def test_every_version_is_compared_and_few_are_hashed():
    replicas = trained(HASHED_EVERY)
    assert replicas.leader.leader.counters["digests_compared"] == 2 * 3 * HASHED_EVERY
    hashed = [[version for version, _ in block.digests] for block in shard(replicas[2]).block_versions]
    assert hashed == [[0, HASHED_EVERY - block] for block in range(3)]


@pytest.mark.parametrize("replica", [1, 3])
@pytest.mark.parametrize("part", ["weights", "momentum"])
def test_a_replica_is_found_in_the_step_in_which_its_weights_differ(replica, part):
    replicas = trained()
    flip(replicas[replica].weights(1) if part == "weights" else shard(replicas[replica]).private[1].slots[0])
    replicas.step(1)
    assert shard(replicas[replica]).block_versions[1].unhashed
    replicas.exchange_digests()
    assert distrusted(replicas) == [replica]
    assert "block 1 version 2: equal last at version 1" in replicas[replica].distrusted[0]


def test_a_wrong_optimizer_state_that_changes_no_weights_is_found_by_the_next_digest():
    replicas = trained()
    flip(shard(replicas[3]).private[1].slots[0])
    skip_steps(replicas, range(1, HASHED_EVERY))
    replicas.exchange_digests()
    assert distrusted(replicas) == [3]


def test_equal_weights_do_not_end_a_doubt_about_the_state():
    replicas = trained(count=2)
    flip(shard(replicas[2]).private[1].slots[0])
    skip_steps(replicas, range(1, HASHED_EVERY + 2))
    replicas.exchange_digests()
    assert replicas.leader.leader.suspended


@pytest.mark.parametrize("replica", [1, 2])
def test_a_wrong_optimizer_state_is_found_after_the_last_step(replica):
    replicas = trained()
    flip(shard(replicas[replica]).private[1].slots[0])
    replicas.pass_time(IDLE_MS)
    assert distrusted(replicas) == [replica]


def test_a_single_idle_replica_finds_its_own_corruption():
    replicas = trained(count=1)
    replicas.pass_time(IDLE_MS)
    flip(shard(replicas[1]).private[1].slots[0])
    replicas.pass_time(1200)
    assert "optimizer state changed in memory" in replicas[1].distrusted[0]


@pytest.mark.parametrize("seed", range(10))
def test_replicas_that_hash_different_versions_raise_no_alarm(seed):
    """At random moments, replicas also hash a block for a status, are rebuilt, or are idle."""
    source, replicas = random.Random(seed), trained(0)
    for step in range(40):
        node = replicas[source.randint(1, 3)]
        shard(node).returns_digests = source.random() < 0.3
        shard(node).hashed(source.randrange(3))
        replicas.step(step)
        if source.random() < 0.1:
            replicas.rebuild(2, after=3)
        replicas.pass_time(source.choice((0, 0, 100, IDLE_MS)))
    assert replicas.leader.leader.counters["digests_compared"] > 100
    assert not any(node.alarms for node in replicas.nodes.values())


def released_digests():
    return [block.digests[-1] for block in shard(trained(2, hashes_all=True)[1]).block_versions]


def test_a_snapshot_has_the_digests_that_earlier_releases_verify():
    replicas = trained(2)
    replicas.rebuild(2, after=3)
    assert [block.digests[-1] for block in shard(replicas[2]).block_versions] == released_digests()


def listed_blocks(node):
    blocks = [pb.BlockState(model=MODEL, block=block, version=2) for block in range(3)]
    status = pb.NodeStatus(groups=[pb.GroupState(group=GROUP, blocks=blocks)])
    asyncio.run(block_digests.add_missing_digests(status, [node.leader]))
    return [(block.version, bytes.fromhex(block.digest)) for block in status.groups[0].blocks]


def test_a_status_has_the_same_digests_as_in_earlier_releases(monkeypatch):
    monkeypatch.setattr(block_digests, "WAIT_S", None)
    assert listed_blocks(trained(2)[2]) == released_digests()


def test_a_status_does_not_wait_for_a_busy_apply_thread(monkeypatch):
    monkeypatch.setattr(block_digests, "WAIT_S", 0.01)
    node = trained(2)[2]
    node.thread.at_once = False
    assert listed_blocks(node) == [(2, b"")] * 3
    node.thread.run_all()
