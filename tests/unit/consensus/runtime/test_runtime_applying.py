"""The event loop applies quick entries, and the apply thread all others (C14 loop-applies-quick)."""

from dataclasses import replace

import pytest

from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.interface import APPLY_THREAD, Committed
from paramserver.consensus.runtime.machine import ENTRY_WORK_BYTES
from paramserver.consensus.runtime.options import default_raft
from tests.unit.consensus.runtime.cluster import Cluster, Journal


class EstimatingJournal(Journal):
    def apply_bytes(self, entry):
        return None if bytes(entry.payload).startswith(b"slow") else len(entry.payload)


def cluster_with_held_threads(protocol="raft", **options):
    """Return a running cluster whose apply threads finish no job. Only the event loops can then apply entries."""
    cluster = Cluster(options=RuntimeOptions(protocol=protocol, **options), machine=EstimatingJournal)
    cluster.commit(b"first")
    for node in cluster.nodes.values():
        node.threads.held = {APPLY_THREAD}
    return cluster


def release_threads(cluster):
    for node in cluster.nodes.values():
        node.threads.held = set()
    cluster.run(100)


def journals(cluster):
    return [node.machine.commands for node in cluster.nodes.values()]


@pytest.mark.parametrize("protocol", ["raft", "paxos"])
def test_a_quick_entry_needs_no_job_on_any_replica(protocol):
    cluster = cluster_with_held_threads(protocol)
    outcomes = cluster.propose(b"quick")
    assert outcomes == []
    cluster.run(100)
    assert [type(outcome) for outcome in outcomes] == [Committed]
    assert journals(cluster) == 3 * [[b"first", b"quick"]]


@pytest.mark.parametrize("command", [b"slow", bytes(2000)], ids=["unknown work", "too much work"])
def test_the_loop_leaves_a_long_entry_to_the_thread_and_no_later_entry_passes_it(command):
    cluster = cluster_with_held_threads(loop_apply_bytes=ENTRY_WORK_BYTES + 1000)
    cluster.commit(command)
    cluster.commit(b"quick")
    assert journals(cluster) == 3 * [[b"first"]]
    release_threads(cluster)
    assert journals(cluster) == 3 * [[b"first", command, b"quick"]]


def test_the_loop_applies_nothing_during_another_job_of_the_thread():
    """Such a job may read the state, as the capture of a snapshot does."""
    cluster = cluster_with_held_threads()
    leader, seen = cluster.leader(), []
    leader.threads.run(APPLY_THREAD, lambda: list(leader.machine.commands), seen.append)
    cluster.commit(b"quick")
    release_threads(cluster)
    assert seen == [[b"first"]]
    assert leader.machine.commands == [b"first", b"quick"]


def test_all_batches_of_one_event_share_the_limit():
    """Five entries commit together, and are handed out one by one. The limit has room for two."""
    raft = replace(default_raft(), committed_bytes_max=1)
    cluster = cluster_with_held_threads(raft=raft, loop_apply_bytes=2 * (ENTRY_WORK_BYTES + 1))
    leader = cluster.leader()
    with leader.runtime.event_scope():
        for command in (b"a", b"b", b"c", b"d", b"e"):
            cluster.propose(command, leader)
    cluster.quiet()
    assert leader.machine.commands == [b"first", b"a", b"b"]
    release_threads(cluster)
    assert leader.machine.commands == [b"first", b"a", b"b", b"c", b"d", b"e"]


def test_the_loop_never_reads_entries_back_from_the_disk():
    """After a restart, the payloads of the recovered entries are only on disk."""
    cluster = Cluster(nodes=1, machine=EstimatingJournal)
    cluster.commit(b"first", b"second")
    cluster.kill(1)
    cluster.wal_options = {"recovered_bytes_max": 0}
    node = cluster.restart(1)
    node.threads.held = {APPLY_THREAD}
    cluster.run(2000)
    assert node.machine.commands == []
    release_threads(cluster)
    assert node.machine.commands == [b"first", b"second"]


def test_a_follower_submits_its_write_before_it_applies_the_entries_that_the_same_request_commits():
    cluster = cluster_with_held_threads()
    leader, follower = cluster.leader(), cluster.followers()[0]
    cluster.propose(b"a", leader)
    cluster.quiet()
    assert follower.machine.commands == [b"first"]
    queued, apply = [], follower.machine.apply

    def apply_and_look(entry):
        queued.append(len(follower.writer.queue))
        return apply(entry)

    follower.machine.apply = apply_and_look
    cluster.propose(b"b", leader)
    cluster.quiet()
    assert queued == [1]
