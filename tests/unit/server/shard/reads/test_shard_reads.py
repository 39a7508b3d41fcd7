"""Pulling a specific version of a block, including versions that never arrive (R1 versioned-pulls)."""

from __future__ import annotations

from typing import Any

import pytest

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.server.shard.options import LeaderOptions
from paramserver.server.shard.reads.blocks import BlockRead, Value, Waiter
from tests.unit.server.shard.kit import MODEL, PLACEMENT, Log, Node, Rank, create_command, model_spec, started


def want(**more: Any) -> BlockRead:
    fields: dict[str, Any] = {"model": MODEL, "generation": 1, "placement_epoch": PLACEMENT, "block": 0}
    return BlockRead(**(fields | more))


def never() -> None:
    raise AssertionError("unexpected wakeup")


def value(node: Node, **more: Any) -> Value:
    result = node.leader.read(want(**more), never)
    assert isinstance(result, Value)
    return result


def refusal(node: Node, **more: Any) -> Refusal:
    with pytest.raises(Refusal) as caught:
        node.leader.read(want(**more), never)
    return caught.value


def test_exact_version_is_bit_identical_on_every_replica() -> None:
    """After three steps, the leader and a follower return the same bytes and checksums for versions 2 and 3."""
    node, spec = started(ranks=1)
    for step in range(3):
        Rank(node, spec).push(step, 0, 1, 2)
        node.settle()
    follower = Node(node.log, 2)
    follower.apply()
    for version in (2, 3):
        here, there = value(node, version=version), value(follower, version=version)
        assert bytes(here.payload) == bytes(there.payload)
        assert here.version == there.version == version
        assert here.crc == there.crc == crc32c(here.payload)


def test_a_version_that_is_no_longer_kept_is_gone() -> None:
    node, spec = started(ranks=1)
    for step in range(3):
        Rank(node, spec).push(step, 0, 1, 2)
        node.settle()
    gone = refusal(node, version=1)
    assert (gone.reason, gone.version) == (Reason.GONE, 3)


def test_pull_waits_for_its_exact_version() -> None:
    """Readers wait for versions 1 and 2. Each is woken by its own version, and version 1 is still readable
    afterwards.
    """
    node, spec = started(ranks=1)
    woken: list[str] = []
    for name, version in (("one", 1), ("two", 2)):
        assert isinstance(node.leader.read(want(version=version), lambda name=name: woken.append(name)), Waiter)
    Rank(node, spec).push(0, 0, 1, 2)
    node.settle()
    assert woken == ["one"]
    assert value(node, version=1).version == 1
    Rank(node, spec).push(1, 0, 1, 2)
    node.settle()
    assert woken == ["one", "two"]
    assert value(node, version=1).version == 1


def test_min_version_returns_the_latest_version_or_waits() -> None:
    """A block is at version 1. Reads with a minimum version of 0 or 1 return it, and a read with a minimum of 2
    waits.
    """
    node, spec = started(ranks=1)
    Rank(node, spec).push(0, 0, 1, 2)
    node.settle()
    assert value(node, min_version=0).version == 1
    assert value(node, min_version=1).version == 1
    waiter = node.leader.read(want(min_version=2), never)
    assert isinstance(waiter, Waiter)
    waiter.cancel()


def test_waiters_are_limited_and_cancelling_frees_one_slot() -> None:
    """With a limit of two waiting reads, a third is rejected as BUSY. Cancelling the same waiter twice makes room
    for exactly one more.
    """
    node, _ = started(options=LeaderOptions(waiters_max=2))
    waiters = [node.leader.read(want(version=10**9), never) for _ in range(2)]
    assert refusal(node, version=10**9).reason is Reason.BUSY
    assert refusal(node, version=10**9).retry_after_ms == LeaderOptions().retry_after_ms
    assert isinstance(waiters[0], Waiter)
    waiters[0].cancel()
    waiters[0].cancel()
    assert isinstance(node.leader.read(want(version=10**9), never), Waiter)
    assert refusal(node, version=10**9).code == "RESOURCE_EXHAUSTED"


def test_snapshot_restore_wakes_waiting_readers() -> None:
    """A read is waiting for version 1 when the node is deposed and restores a snapshot. The reader is woken exactly
    once.
    """
    node, _ = started()
    woken: list[int] = []
    node.leader.read(want(version=1), lambda: woken.append(1))
    node.leader.deposed(2)
    node.machine.restore(iter([memoryview(bytes(chunk)) for chunk in node.machine.snapshot()]))
    node.leader.restored(99)
    assert woken == [1]


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"model": 99}, Reason.NOT_FOUND),
        ({"generation": 2}, Reason.NOT_FOUND),
        ({"block": 3}, Reason.NOT_FOUND),
        ({"placement_epoch": 4}, Reason.STALE_EPOCH),
        ({"placement_epoch": 6}, Reason.STALE_EPOCH),
    ],
)
def test_leader_rejects_read_of_unknown_block_or_placement(fields: dict[str, int], reason: Reason) -> None:
    node, _ = started()
    assert refusal(node, version=0, **fields).reason is reason


def test_lagging_follower_reports_not_ready() -> None:
    node, _ = started()
    follower = Node(node.log, 2)
    assert refusal(follower, version=0).reason is Reason.NOT_READY
    follower.apply()
    assert refusal(follower, version=0, placement_epoch=6).reason is Reason.NOT_READY
    assert refusal(follower, version=0, placement_epoch=4).epoch == PLACEMENT


def test_a_model_without_values_is_not_open() -> None:
    log = Log()
    log.add(create_command(model_spec()))
    node = Node(log)
    node.lead()
    assert refusal(node, version=0).reason is Reason.NOT_OPEN


def test_read_requires_exactly_one_of_version_and_min_version() -> None:
    node, _ = started()
    assert refusal(node).reason is Reason.INVALID
    assert refusal(node, version=1, min_version=1).reason is Reason.INVALID
