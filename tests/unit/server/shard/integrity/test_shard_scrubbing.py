"""Background scrubbing, which detects memory corruption in blocks that are not being updated (D1 compared-digests)."""

from __future__ import annotations

import pytest

from paramserver.numerics.optimizers import momentum
from paramserver.server.shard.integrity.digests import Key
from paramserver.server.shard.integrity.scrubbing import BLOCKS_A_TURN, ELAPSED_MS_MAX, Finding, Scrubber, check_block
from tests.unit.server.shard.kit import MODEL, HeldThread, flip, machine_with, model_spec, opening_commands, same_bits
from tests.unit.server.shard.replicas import Replicas


@pytest.mark.parametrize("replica", [1, 2])
@pytest.mark.parametrize("part", ["weights", "version before", "slot"])
def test_scrubber_finds_a_flipped_bit_in_an_idle_block(replica: int, part: str) -> None:
    """A bit flips on the leader or a follower. Only that replica is distrusted, and it is healthy again after
    resynchronization.
    """
    replicas = Replicas(optimizer=momentum(0.1, 0.9))
    for step in range(2):
        replicas.step(step)
    replicas.exchange_digests()
    shard = replicas[replica].machine.shards[MODEL]
    values = {
        "weights": shard.block_versions[2].weights,
        "version before": shard.block_versions[2].previous,
        "slot": shard.private[2].slots[0],
    }[part]
    assert values is not None
    flip(values)
    replicas.pass_time(1200)
    assert len(replicas[replica].distrusted) == 1
    assert "model 7 block 2 version 2" in replicas[replica].distrusted[0]
    others = [node for number, node in replicas.nodes.items() if number != replica]
    assert not any(node.distrusted or node.alarms for node in others)
    replicas.rebuild(replica, after=3)
    replicas.pass_time(2000)
    assert replicas[replica].distrusted == []
    assert same_bits(replicas[replica].weights(2), replicas[3].weights(2))


def test_idle_replicas_keep_comparing_digests_without_alarms() -> None:
    """Three replicas stay idle for 3.5 s after a step. The leader makes at least 18 more digest comparisons, and no
    alarm is raised.
    """
    replicas = Replicas()
    replicas.step(0)
    replicas.exchange_digests()
    compared = replicas[1].leader.counters["digests_compared"]
    replicas.pass_time(3500)
    assert replicas[1].leader.counters["digests_compared"] >= compared + 2 * 3 * 3
    assert not any(node.alarms for node in replicas.nodes.values())


def scrubber(blocks: int, period_ms: int) -> tuple[Scrubber, HeldThread, list[Finding]]:
    spec = model_spec(blocks=blocks)
    machine = machine_with(opening_commands(spec))
    thread, findings = HeldThread(at_once=False), list[Finding]()
    return Scrubber(machine, thread, period_ms=period_ms, found=findings.extend), thread, findings


def test_scrubber_checks_every_block_per_period_in_small_jobs() -> None:
    """In one period, the scrubber checks each of 50 blocks once, in order. It queues one job at a time, with at most
    BLOCKS_A_TURN blocks.
    """
    scrub, thread, findings = scrubber(blocks=50, period_ms=10_000)
    for now_ms in range(0, 10_001, 1000):
        scrub.tick(now_ms)
        while thread.waiting:
            before = len(findings)
            thread.run_one()
            assert len(findings) - before <= BLOCKS_A_TURN
            assert len(thread.waiting) <= 1
    assert [finding.key for finding in findings] == [Key(MODEL, block, 0) for block in range(50)]
    assert all(finding.digest is not None and not finding.wrong for finding in findings)


def test_scrubber_does_not_catch_up_after_a_long_pause() -> None:
    scrub, thread, findings = scrubber(blocks=50, period_ms=100_000)
    scrub.tick(0)
    scrub.tick(10**9)
    thread.run_all()
    assert len(findings) <= 50 * ELAPSED_MS_MAX // 100_000


def test_scrubber_queues_at_most_one_job() -> None:
    scrub, thread, _ = scrubber(blocks=50, period_ms=1000)
    for now_ms in range(0, 5000, 100):
        scrub.tick(now_ms)
    assert len(thread.waiting) == 1


def test_scrubbing_an_empty_group_does_not_raise() -> None:
    machine = machine_with([])
    thread = HeldThread()
    scrub = Scrubber(machine, thread, period_ms=10, found=lambda _: None)
    for now_ms in range(0, 100, 10):
        scrub.tick(now_ms)


def test_unopened_block_has_no_digest_but_is_still_checked() -> None:
    """The blocks of a partly initialized model report no digest. A bit flip in the initialized block is still
    detected.
    """
    spec = model_spec(blocks=2)
    machine = machine_with(opening_commands(spec)[:2])
    shard = machine.shards[MODEL]
    assert [check_block(shard, index).digest for index in range(2)] == [None, None]
    weights = shard.block_versions[0].weights
    assert weights is not None
    flip(weights)
    assert check_block(shard, 0).wrong
