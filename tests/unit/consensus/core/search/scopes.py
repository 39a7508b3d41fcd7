"""The scopes that the explorer exhausts. docs/testing.md lists them, and states what they leave out."""

from paramserver.consensus.core.interface import Configuration, MembershipChange
from tests.unit.consensus.core.search.moves import (
    COMPLETE,
    TIMEOUT_MS,
    UNACKNOWLEDGED,
    UNANNOUNCED,
    Move,
    Scope,
    heartbeat,
    timeout,
)

WITH_LEARNER = Configuration((1, 2, 3), (4,))
FIVE = Configuration((1, 2, 3, 4, 5))
SWAPS = (MembershipChange((1, 2, 4)), MembershipChange((2, 3, 4)), MembershipChange((1, 4)))
"""Replace a follower, replace the leader, and replace two followers with one."""

ELECTED = (Move("elect", timeout(1), (1, 2)),)
"""Replica 2 elects replica 1, while replica 3 hears nothing. Every first election by two voters is like this one."""


def established(size: int) -> tuple[Move, ...]:
    """Return an opening after which replica 1 leads, and all replicas have responded to two rounds of heartbeats."""
    replicas = tuple(range(1, size + 1))
    return Move("elect", timeout(1), replicas), Move("heartbeat", heartbeat(1), replicas)


REELECTED = (*established(3), Move("elect", timeout(1), (1, 2)))
"""Replica 1 leads a second term, and the messages of its first term may still arrive."""

INTERRUPTED = {"elect": (COMPLETE, UNANNOUNCED), "propose": (COMPLETE, UNACKNOWLEDGED)}
FRUGAL = {"append_bytes_max": 1, "probe_bytes_max": 0, "inflight_messages_max": 1, "announce_ms": 100 * TIMEOUT_MS}
"""A request carries at most one command, and followers learn of a commit only with the next entry or heartbeat."""


def with_changes(**budget: int) -> Scope:
    """Return a scope in which a learner with an empty disk can replace voters."""
    return Scope(budget=budget, opening=established(4), configuration=WITH_LEARNER, changes=SWAPS, side_sizes=(2, 3))


def with_three(opening: tuple[Move, ...] = ELECTED, **budget: int) -> Scope:
    return Scope(budget=budget, opening=opening)


def with_interruptions(**budget: int) -> Scope:
    """Return a scope in which elections and appends can end halfway, so that logs diverge."""
    return Scope(budget=budget, opening=ELECTED, losses=INTERRUPTED, options=FRUGAL)


def with_five(**budget: int) -> Scope:
    return Scope(budget=budget, opening=established(5), configuration=FIVE, side_sizes=(2, 3))


SMALL = {
    "second_term": with_three(REELECTED, elect=1, read=1, replay=2),
    "logs": with_interruptions(elect=2, propose=1, probe=1),
    "transfers": with_three(established(3), transfer=1, propose=1, read=1, probe=1, replay=1),
    "snapshots": with_three(elect=1, propose=1, compact=1, heartbeat=1, probe=1),
    "slow_disks": with_three(elect=1, propose=1, slow=1, flush=1, restart=1, probe=1),
    "lost_tails": with_three(elect=1, propose=1, lose_tail=1, heartbeat=1, probe=1),
    "lost_logs": with_three(elect=1, compact=1, lose_log=1, heartbeat=2, probe=1),
    "changes": with_changes(change=1, propose=2, probe=1),
    "joint_elections": with_changes(elect=1, change=1, probe=1),
    "five_voters": with_five(elect=1, propose=1),
}
"""Each takes a few seconds. They rotate through CI."""

LARGE = {
    "reads": with_three(established(3), elect=2, read=1, replay=2),
    "restarts": with_three(elect=1, propose=1, read=1, restart=1, replay=1),
    "late_logs": with_interruptions(elect=2, heartbeat=1, replay=2),
    "three_elections": with_interruptions(elect=3, propose=1, probe=1),
    "late_snapshots": with_three(elect=1, propose=1, compact=1, heartbeat=1, replay=1),
    "repairs": with_three(elect=1, propose=1, compact=1, lose_tail=1, heartbeat=1, probe=1),
    "joint_reads": with_changes(elect=1, change=1, read=1),
    "joint_writes": with_changes(elect=1, change=1, propose=1, probe=1),
    "changes_and_losses": with_changes(change=1, compact=1, lose_log=1, heartbeat=1, probe=1),
}
"""`make test-long` runs these."""

SCOPES = SMALL | LARGE
