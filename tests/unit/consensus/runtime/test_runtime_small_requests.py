"""Small entries pass large ones on the disk, on the network and in applying (C12 small-passes)."""

import random

import pytest

from paramserver.consensus.core.interface import Entry, EntryKind
from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.group.outbox import PRIORITY_BYTES_MAX
from paramserver.consensus.runtime.interface import APPLY_THREAD, Committed
from paramserver.consensus.runtime.threads.flush_queue import FlushQueue
from paramserver.consensus.storage.interface import GroupAppend
from paramserver.consensus.transport.interface import Channel
from tests.unit.consensus.runtime.cluster import Cluster

SMALL, LARGE, FLUSH = 10, 2000, 8000


def put(queue, group, size, index=1):
    entry = Entry(1, index, EntryKind.NORMAL, bytes(size), 0)
    queue.put(GroupAppend(group=group, entries=(entry,)), lambda: None)


def groups(batch):
    return [append.group for append, _ in batch]


def saturated():
    queue = FlushQueue(FLUSH)
    for group in [*range(1, 13)] * 2:
        put(queue, group, LARGE)
    return queue


def test_a_small_append_is_in_the_next_flush_and_does_not_starve_large_ones():
    queue, flushes = saturated(), []
    for _ in range(4):
        put(queue, 0, SMALL)
        flushes.append(groups(queue.take()))
    assert flushes == [[0], [0, 1, 2, 3, 4], [0], [0, 5, 6, 7, 8]]


def test_a_small_append_waits_only_for_the_large_ones_of_its_own_group():
    queue = saturated()
    put(queue, 12, SMALL)
    assert [len(append.entries[0].payload) for append, _ in queue.take()] == [LARGE, LARGE, SMALL]


@pytest.mark.parametrize("seed", range(30))
def test_each_group_keeps_its_order_and_the_oldest_append_waits_for_one_flush_at_most(seed):
    source, queue, waiting, passed = random.Random(seed), FlushQueue(FLUSH), [], 0
    oldest_was_passed = False
    for index in range(1, 500):
        put(queue, group := source.randrange(8), source.choice((SMALL, LARGE, LARGE, 2 * FLUSH)), index)
        waiting.append((group, index))
        while waiting and source.random() < 0.35:
            oldest = waiting[0]
            for append, _ in queue.take():
                first_of_group = next(one for one in waiting if one[0] == append.group)
                assert append.entries[0].index == first_of_group[1]
                waiting.remove(first_of_group)
            assert not (oldest_was_passed and oldest in waiting)
            oldest_was_passed = oldest in waiting
            passed += oldest_was_passed
    assert len(queue) == len(waiting)
    assert passed


def congested(priority_groups, protocol="raft"):
    """Return a cluster whose bulk channels and ordinary apply threads make no progress."""
    cluster = Cluster(options=RuntimeOptions(priority_groups=frozenset(priority_groups), protocol=protocol))
    cluster.commit(b"first")
    for number, node in cluster.nodes.items():
        cluster.network.held.add((number, Channel.BULK))
        node.threads.held.add(APPLY_THREAD)
    return cluster


@pytest.mark.parametrize("protocol", ["raft", "paxos"])
@pytest.mark.parametrize(("priority_groups", "expected"), [([Cluster.GROUP], [Committed]), ([], [])])
def test_only_a_priority_group_passes_the_bulk_channel_and_the_apply_thread(priority_groups, expected, protocol):
    cluster = congested(priority_groups, protocol)
    outcomes = cluster.propose(b"lock")
    cluster.run(50)
    assert list(map(type, outcomes)) == expected


def test_a_priority_group_keeps_its_order_behind_a_large_entry_and_passes_again_afterwards():
    cluster, large = congested([Cluster.GROUP]), bytes(PRIORITY_BYTES_MAX + 1)
    delivered = cluster.network.delivered
    cluster.propose(large)
    cluster.propose(b"small")
    cluster.quiet()
    assert cluster.network.delivered == delivered
    cluster.network.release()
    cluster.run(50)
    cluster.network.held = {(number, Channel.BULK) for number in cluster.nodes}
    cluster.commit(b"last")
    assert [node.machine.commands for node in cluster.nodes.values()] == [[b"first", large, b"small", b"last"]] * 3
