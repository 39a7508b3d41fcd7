"""Tests the policies and backoff with which a pull chooses a replica."""

from __future__ import annotations

from typing import Any

import pytest

from paramserver.errors import InvalidArgument
from paramserver.worker.pull.replicas import (
    REST_FIRST_S,
    REST_MOST_S,
    SILENCE_FIRST_S,
    SILENCE_MOST_S,
    PullPolicy,
    ReplicaChooser,
    checked_policy,
)

NODES = ("a:1", "b:2", "c:3")


class FakeClock:
    def __init__(self) -> None:
        self.s = 50.0

    def __call__(self) -> float:
        return self.s


def chooser(policy: PullPolicy, **options: Any) -> tuple[ReplicaChooser, FakeClock]:
    clock = FakeClock()
    return ReplicaChooser(policy, now_s=clock, **options), clock


def test_least_outstanding_picks_the_replica_with_fewest_pending_bytes() -> None:
    """The choice changes as requests add pending bytes and arrivals remove them."""
    replicas, _ = chooser(PullPolicy.LEAST_OUTSTANDING)
    replicas.count_requested("a:1", 300)
    replicas.count_requested("b:2", 100)
    replicas.count_requested("c:3", 200)
    assert replicas.choose(NODES) == "b:2"
    replicas.count_requested("b:2", 150)
    assert replicas.choose(NODES) == "c:3"
    replicas.count_arrived("a:1", 250)
    assert replicas.choose(NODES) == "a:1"
    assert replicas.outstanding("a:1") == 50


def test_a_fast_replica_gets_more_than_a_slow_one() -> None:
    """One replica delivers at a tenth of the others' speed. It gets less than a third as many requests as a fast
    one.
    """
    replicas, _ = chooser(PullPolicy.LEAST_OUTSTANDING)
    pending_bytes = dict.fromkeys(NODES, 0)
    requests = dict.fromkeys(NODES, 0)
    for _ in range(200):
        for _ in range(3):
            chosen = replicas.choose(NODES)
            requests[chosen] += 1
            pending_bytes[chosen] += 100
            replicas.count_requested(chosen, 100)
        for node, speed in zip(NODES, (100, 100, 10), strict=True):
            sent = min(pending_bytes[node], speed)
            pending_bytes[node] -= sent
            replicas.count_arrived(node, sent)
    assert requests["c:3"] < requests["a:1"] // 3
    assert abs(requests["a:1"] - requests["b:2"]) <= 5


def test_ties_rotate_from_a_per_client_offset() -> None:
    for first in range(3):
        replicas, _ = chooser(PullPolicy.LEAST_OUTSTANDING, first=first)
        chosen = [replicas.choose(NODES) for _ in range(6)]
        assert sorted(chosen) == sorted(NODES * 2)
        assert chosen[0] == NODES[-first % 3]


def test_round_robin_ignores_pending_bytes() -> None:
    replicas, _ = chooser(PullPolicy.ROUND_ROBIN)
    replicas.count_requested("b:2", 10**9)
    assert [replicas.choose(NODES) for _ in range(5)] == ["a:1", "b:2", "c:3", "a:1", "b:2"]
    assert replicas.choose(("b:2", "c:3")) == "c:3"


def test_nearest_stays_in_its_zone_while_a_replica_there_is_healthy() -> None:
    """The policy leaves its zone only after both local replicas fail, and returns when their backoff ends."""
    zones = {"a:1": "east", "b:2": "west", "c:3": "west"}
    replicas, clock = chooser(PullPolicy.NEAREST, zone="west", zones=lambda: zones)
    replicas.count_requested("b:2", 10**9)
    assert [replicas.choose(NODES) for _ in range(3)] == ["c:3"] * 3
    replicas.note_failure("c:3")
    assert replicas.choose(NODES) == "b:2"
    replicas.note_failure("b:2")
    assert replicas.choose(NODES) == "a:1", "no replica in the zone is healthy"
    clock.s += REST_MOST_S
    assert replicas.choose(NODES) == "c:3"
    zones.clear()
    replicas.count_requested("a:1", 5)
    assert replicas.choose(NODES) == "c:3", "without zones, the fewest pending bytes win"


def test_leader_policy_picks_the_leader_until_it_fails() -> None:
    replicas, _ = chooser(PullPolicy.LEADER)
    replicas.count_requested("c:3", 10**9)
    assert [replicas.choose(NODES, leader="c:3") for _ in range(2)] == ["c:3", "c:3"]
    assert replicas.choose(("a:1", "b:2"), leader="c:3") == "a:1", "the leader was already tried"
    replicas.note_failure("c:3")
    assert replicas.choose(NODES, leader="c:3") == "b:2"


def test_backoff_grows_with_failures_and_resets_on_success() -> None:
    """Over eight failures, the backoff grows from its initial value to its maximum. One success makes the replica
    eligible again.
    """
    replicas, clock = chooser(PullPolicy.ROUND_ROBIN)
    backoffs = []
    for _ in range(8):
        replicas.note_failure("a:1")
        began = clock.s
        while replicas.choose(("a:1", "b:2")) == "b:2":
            clock.s += REST_FIRST_S / 20
        backoffs.append(clock.s - began)
        replicas.choose(("b:2",))
    assert backoffs == sorted(backoffs)
    assert REST_FIRST_S <= backoffs[0] < 2 * REST_FIRST_S
    assert REST_MOST_S <= backoffs[-1] < 1.2 * REST_MOST_S
    replicas.note_failure("a:1")
    replicas.note_success("a:1")
    assert {replicas.choose(("a:1", "b:2")) for _ in range(2)} == {"a:1", "b:2"}


def test_server_retry_delay_is_honored_up_to_the_maximum() -> None:
    """A replica that asks for 1 s is avoided for that long. A huge delay is capped at REST_MOST_S."""
    replicas, clock = chooser(PullPolicy.ROUND_ROBIN)
    replicas.note_failure("a:1", at_least_s=1.0)
    replicas.choose(("b:2",))
    clock.s += 0.9
    assert replicas.choose(("a:1", "b:2")) == "b:2"
    clock.s += 0.2
    assert replicas.choose(("a:1", "b:2")) == "a:1"
    replicas.note_failure("a:1", at_least_s=1e9)
    replicas.choose(("b:2",))
    clock.s += REST_MOST_S
    assert replicas.choose(("a:1", "b:2")) == "a:1"


def test_silence_timeout_grows_on_timeouts_and_shrinks_on_success() -> None:
    """Timeouts raise the limit to its maximum, and successes lower it gradually. A replica that timed out is also
    avoided.
    """
    replicas, _ = chooser(PullPolicy.LEAST_OUTSTANDING)
    assert replicas.silence_s == SILENCE_FIRST_S
    for node in NODES * 3:
        replicas.note_silence(node)
    assert replicas.silence_s == SILENCE_MOST_S
    replicas.note_success("a:1")
    assert SILENCE_FIRST_S < replicas.silence_s < SILENCE_MOST_S
    for _ in range(30):
        replicas.note_success("a:1")
    assert replicas.silence_s == SILENCE_FIRST_S
    replicas.note_silence("b:2")
    assert replicas.choose(("b:2", "c:3")) == "c:3", "a timeout must also start a backoff"


def test_earliest_backoff_expiry_wins_when_all_replicas_failed() -> None:
    replicas, clock = chooser(PullPolicy.LEAST_OUTSTANDING)
    for node in ("c:3", "a:1", "b:2"):
        replicas.note_failure(node)
        clock.s += 0.01
    assert replicas.choose(NODES) == "c:3"


@pytest.mark.parametrize(
    ("policy", "zone", "pattern"),
    [
        ("fastest", "", "pull_policy 'fastest'.*least_outstanding, round_robin, nearest, leader"),
        ("", "", "pull_policy ''"),
        (None, "", "pull_policy None"),
        ("nearest", "", "nearest.*without a zone.*--zone"),
        ("round_robin", "a b", "zone: expected 1 to 63 letters.*received a b"),
        ("nearest", "-x", "zone"),
        ("nearest", "x" * 64, "zone"),
        ("nearest", "é", "zone"),
        ("nearest", 5, "zone.*5"),
    ],
)
def test_invalid_policy_or_zone_is_rejected(policy: Any, zone: Any, pattern: str) -> None:
    with pytest.raises(InvalidArgument, match=pattern):
        checked_policy(policy, zone)


def test_every_policy_can_be_selected_by_name() -> None:
    assert [checked_policy(policy.value, "east.1") for policy in PullPolicy] == list(PullPolicy)
    assert checked_policy("least_outstanding", "") is PullPolicy.LEAST_OUTSTANDING
