"""Replicas compare block digests during training (D1 compared-digests).

Followers send their digests to the leader in small messages called notes.
"""

from __future__ import annotations

import struct
from collections import Counter

import numpy as np

from paramserver.server.shard.integrity.digests import DigestExchange
from paramserver.server.shard.machine.results import Updated
from paramserver.server.shard.options import LeaderOptions
from tests.unit.server.shard.kit import MODEL, Node, Rank, flip, machine_with, model_spec, opening_commands, started


def pair(**options: int) -> tuple[Node, Node, Rank]:
    node, spec = started(ranks=1, options=LeaderOptions(**options))
    follower = Node(node.log, 2, options=LeaderOptions(**options))
    return node, follower, Rank(node, spec)


def exchange(node: Node, follower: Node) -> None:
    while note := follower.leader.note():
        assert len(note) <= 4096
        node.leader.noted(2, note)


def test_matching_digests_raise_no_alarm() -> None:
    """A leader and a follower apply three steps to three blocks. All nine digest comparisons match, and no alarm is
    raised.
    """
    node, follower, rank = pair()
    for step in range(3):
        rank.push(step, 0, 1, 2)
        node.settle()
        follower.apply()
        exchange(node, follower)
    assert node.leader.counters["digests_compared"] == 9
    assert node.leader.counters["digests_unequal"] == 0
    assert node.alarms == []


def test_flipped_bit_raises_one_alarm_with_its_location() -> None:
    """A follower's block is corrupted after version 1. Two digests then differ, and a single alarm names the
    replica, block and versions.
    """
    node, follower, rank = pair()
    rank.push(0, 0, 1, 2)
    node.settle()
    follower.apply()
    exchange(node, follower)
    flip(follower.weights(1))
    for step in (1, 2):
        rank.push(step, 0, 1, 2)
        node.settle()
        follower.apply()
        exchange(node, follower)
    assert node.leader.counters["digests_unequal"] == 2
    assert len(node.alarms) == 1, "the same replica and block is reported once"
    for part in ("group 1", "replica 2", "model 7 block 1 version 2", "equal last at version 1"):
        assert part in node.alarms[0]
    assert node.leader.alarms == node.alarms


def test_early_follower_digest_is_compared_once_the_leader_applies() -> None:
    """A follower reports the digest of an update that the leader has not applied yet. The leader compares it when it
    applies the update.
    """
    node, follower, rank = pair()
    rank.push(0, 0)
    node.log.commit()
    follower.apply()
    exchange(node, follower)
    before = node.leader.counters["digests_compared"]
    node.apply()
    assert node.leader.counters["digests_compared"] == before + 1


def test_digest_backlog_and_note_size_are_limited() -> None:
    """Of nine digests, four fit in the backlog. They are sent in notes of at most three digests each."""
    node, follower, rank = pair(digests_backlog=4, note_bytes_max=2 + 36 * 3)
    for step in range(3):
        rank.push(step, 0, 1, 2)
        node.settle()
    follower.apply()
    assert follower.leader.counters["digests_dropped"] == 5
    assert [len(follower.leader.note()) for _ in range(3)] == [2 + 36 * 3, 2 + 36, 0]


def test_malformed_and_random_notes_are_counted_and_ignored() -> None:
    node, *_ = pair()
    random = np.random.default_rng(2)
    for note in (b"", b"D", b"D\x01x", b"D\x02", *(b"D\x01" + random.bytes(36 * 5) for _ in range(20))):
        node.leader.noted(2, note)
    assert node.leader.counters["notes_malformed"] == 3
    assert node.leader.counters["digests_missed"] == 100


def test_at_most_one_backlog_of_early_digests_is_compared() -> None:
    """Three digests arrive before the leader applies the step. With a backlog of two, it drops one and compares two."""
    node, spec = started(ranks=1, options=LeaderOptions(digests_backlog=2))
    follower = Node(node.log, 2)  # The default backlog lets the follower send all three digests.
    Rank(node, spec).push(0, 0, 1, 2)
    node.log.commit()
    follower.apply()
    exchange(node, follower)
    assert node.leader.counters["digests_dropped"] == 1
    node.apply()
    assert node.leader.counters["digests_compared"] == 2


def test_digest_tracking_is_limited_when_every_digest_differs() -> None:
    """A follower sends wrong and future digests for 40 blocks. The leader tracks at most eight digests and eight
    disputes.
    """
    machine = machine_with(opening_commands(model_spec(blocks=40)))
    counts: Counter[str] = Counter()
    alarms: list[str] = []
    options = LeaderOptions(digests_backlog=8)
    exchange = DigestExchange(
        lambda: machine.shards,
        alarms.append,
        lambda name: counts.update([name]),
        options,
        replica=1,
        voters=lambda: (1, 2, 3),
    )
    shard = machine.shards[MODEL]
    for block, published in enumerate(shard.block_versions):
        assert published.encodings is not None
        digest = published.digests[-1][1]
        updated = Updated(
            model=MODEL,
            block=block,
            step=0,
            version=0,
            view=1,
            digest=digest,
            contributors=1,
            crc=published.crc,
            encodings=published.encodings,
        )
        exchange.applied([updated], leading=True)
        assert len(exchange._seen) <= 8
    for version in range(3):
        for block in range(40):
            exchange.handle_note(2, struct.pack("<2sQIQ16s", b"D\x01", MODEL, block, version, b"something else  "))
            assert len(exchange._seen) <= 8
            assert len(exchange._doubts) <= 8
    assert exchange.doubt
    assert counts["digests_dropped"]
    assert len(exchange.questions()) <= 4
