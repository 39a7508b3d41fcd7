"""Commits ride along with the next entries, unless that would delay a reader (C13 commits-ride-along)."""

import random

import pytest

from tests.unit.consensus.runtime.cluster import Cluster

PROMPT_MS = 30


def delays_ms(seed, reads):
    """Commit an entry every 60 to 200 ms. Return when a follower applied each, or None if not before the next one."""
    source, cluster = random.Random(seed), Cluster(seed=seed)
    leader = cluster.leader()
    follower, found = source.choice(cluster.followers()), []
    for number in range(60):
        if reads(number):
            follower.handle.note_waiting_reader()
        cluster.propose(b"step", at=leader)
        found.append(None)
        for elapsed_ms in range(10, source.randrange(70, 210, 10), 10):
            cluster.tick()
            if found[-1] is None and len(follower.machine.commands) > number:
                found[-1] = elapsed_ms
    cluster.until(lambda: len(follower.machine.commands) == 60, ms=300)
    return found


@pytest.mark.parametrize("seed", range(5))
def test_a_follower_without_readers_learns_of_most_commits_from_the_next_entry(seed):
    assert delays_ms(seed, lambda _: False).count(None) >= 20


@pytest.mark.parametrize("seed", range(5))
def test_a_reader_never_waits_for_the_next_entry_whenever_it_begins(seed):
    first = random.Random(seed).randrange(50)
    delays = delays_ms(seed, lambda number: number >= first)[first:]
    assert None not in delays
    assert max(delays) <= PROMPT_MS


def test_a_reader_of_an_idle_group_does_not_wake_it():
    cluster = Cluster()
    cluster.commit(*[b"step"] * 20)
    cluster.until(lambda: all(handle.asleep for handle in cluster.handles()))
    cluster.followers()[0].handle.note_waiting_reader()
    cluster.tick()
    assert all(handle.asleep for handle in cluster.handles())
