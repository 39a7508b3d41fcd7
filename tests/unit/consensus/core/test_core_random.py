"""Safety and recovery under random requests and faults, and tests of the safety checker itself.

search/random_driver.py describes the faults. The laws are checked after every input, and a failure prints the command
that repeats its seed exactly.
"""

import random
from collections import Counter
from functools import partial
from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Configuration, HardState
from paramserver.consensus.core.invariants import SafetyChecker, quorums_overlap
from paramserver.consensus.core.quorum import has_quorum
from tests.mutations import catalogue
from tests.sampling import git, sample
from tests.unit.consensus.core.harness import Cluster, Disk, Host, configuration_entry, entry, follower
from tests.unit.consensus.core.search.laws import Violation
from tests.unit.consensus.core.search.random_driver import run_seed
from tests.unit.seeded import SEEDED

EXPECTED_EVENTS = {
    "commit": 300,
    "leader": 40,
    "read at a leader": 200,
    "read at a follower": 80,
    "rejected read": 500,
    "quorum read at a leader": 20,
    "quorum read at a follower": 20,
    "change of voters": 5,
    "snapshot": 10,
    "restart": 20,
    "lose_tail": 3,
    "lose_log": 3,
    "resumed": 10,
    "stall": 5,
    "step asleep": 10,
}
"""How often each event must occur in 30 seeds. The usual counts are about three times as high."""
NEW_SEEDS = 40


def test_random_faults_preserve_safety(protocol: str) -> None:
    """The laws hold in 30 fixed seeds, the group recovers from each, and together they reach every kind of event."""
    seen: Counter[str] = Counter()
    for seed in range(30):
        seen += run_seed(protocol, seed)
    assert {event: seen[event] for event, least in EXPECTED_EVENTS.items() if seen[event] < least} == {}


@pytest.mark.slow
@pytest.mark.parametrize("block", sample(range(25), 1))
def test_new_seeds_preserve_safety(protocol: str, block: int) -> None:
    """The seeds are derived from the commit's files. A fault that they find may be older than the commit."""
    first = random.Random(f"{git('rev-parse', 'HEAD^{tree}')} {protocol} {block}").getrandbits(32)
    for seed in range(first, first + NEW_SEEDS):
        run_seed(protocol, seed)


@pytest.mark.slow
@pytest.mark.rotating(1)
@pytest.mark.parametrize(
    ("mutation", "law"),
    [
        ("read_confirmed_by_an_earlier_term", "causality|stale read"),
        ("quorum_read_ignores_term", "stale quorum read"),
        ("quorum_read_before_own_commit", "stale quorum read"),
        ("quorum_read_with_forgetful_replica", "stale quorum read"),
    ],
)
def test_random_driver_finds_known_bug(protocol: str, mutation: str, law: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Many of the first 500 seeds reach each bug, so a change that shifts the seeds does not fail this test."""
    catalogue.find(mutation).install(monkeypatch)
    with pytest.raises(Violation, match=law):
        list(map(partial(run_seed, protocol), range(500)))


# --- the safety checker ---------------------------------------------------------------------------------------------


def test_checker_detects_two_leaders_in_one_term() -> None:
    checker = SafetyChecker()
    first, second = (follower(1, replica=replica).lead() for replica in (1, 2))
    checker.check([first.core])
    with pytest.raises(InvariantViolated, match="leads term 2"):
        checker.check([first.core, second.core])


def test_checker_detects_different_payloads_at_same_term_and_index() -> None:
    checker = SafetyChecker()
    checker.check([follower(1, 1, replica=1).core])
    other = follower(replica=2, term=1)
    other.append(entry(1, 1, b"another payload"), entry(1, 2, b"1.2"), sender=1)
    with pytest.raises(InvariantViolated, match="entry 1 of term 1"):
        checker.check([other.core])


def test_checker_detects_different_prefixes_before_same_entry() -> None:
    checker = SafetyChecker()
    checker.check([follower(1, 2, 3, replica=1).core])
    other = follower(replica=2, term=3)
    other.append(entry(1, 1, b"1.1"), entry(1, 2, b"1.2"), entry(3, 3, b"3.3"), sender=1)
    with pytest.raises(InvariantViolated, match="does not follow"):
        checker.check([other.core])


def test_checker_detects_leader_missing_committed_entry() -> None:
    checker = SafetyChecker()
    checker.check([follower(1, 1, replica=1, commit=2).core])
    with pytest.raises(InvariantViolated, match="without entry 2"):
        checker.check([follower(1, replica=2).lead().core])


def test_checker_detects_two_committed_entries_at_one_index() -> None:
    checker = SafetyChecker()
    checker.check([follower(1, 1, replica=1, commit=2).core])
    with pytest.raises(InvariantViolated, match="elsewhere"):
        checker.check([follower(1, 2, replica=2, commit=2).core])


def test_checker_allows_restarts() -> None:
    """Each of three replicas restarts in turn after an election. The safety checker reports no violation."""
    checker = SafetyChecker()
    cluster = Cluster.of_size(3)
    cluster.elect()
    for host in cluster.up():
        checker.check([peer.core for peer in cluster.up()])
        host.start()
        checker.check([peer.core for peer in cluster.up()])


def with_configurations(replica: int, *configurations: Configuration, commit: int = 0, last_term: int = 1) -> Host:
    """Return a replica whose log holds `configurations`. The last entry has term `last_term`, and the others term 1."""
    terms = [*[1] * (len(configurations) - 1), last_term]
    entries = [configuration_entry(terms[at], at + 1, configuration) for at, configuration in enumerate(configurations)]
    return Host(replica, disk=Disk(HardState(last_term, 0, commit), entries))


def test_checker_detects_consecutive_configurations_with_disjoint_quorums() -> None:
    checker = SafetyChecker()
    five = Configuration((1, 2, 3, 4, 5))
    checker.check([with_configurations(1, five, Configuration((1, 2, 3, 4))).core])
    with pytest.raises(InvariantViolated, match="may miss"):
        checker.check([with_configurations(1, five, Configuration((4, 5, 6))).core])


def test_checker_detects_concurrent_configurations_with_disjoint_quorums() -> None:
    """Two configurations each overlap their common predecessor, but not each other. This is the Raft membership bug
    found in 2015 (bug: change_before_own_term).
    """
    checker = SafetyChecker()
    four = Configuration((1, 2, 3, 4))
    checker.check([with_configurations(1, four, commit=1).core])
    checker.check([with_configurations(2, four, Configuration((1, 2, 3))).core])
    with pytest.raises(InvariantViolated, match="those of replica 2"):
        checker.check([with_configurations(3, four, Configuration((1, 2, 3, 4, 5)), last_term=2).core])


def test_checker_allows_configurations_on_logs_that_cannot_win() -> None:
    checker = SafetyChecker()
    three, joint, last = Configuration((1, 2, 3)), Configuration((4, 5), outgoing=(1, 2, 3)), Configuration((4, 5))
    checker.check([with_configurations(2, three).core])
    checker.check([with_configurations(4, three, joint, last, commit=3).core])


@settings(SEEDED)
@given(st.lists(st.sets(st.integers(1, 6), min_size=1), min_size=2, max_size=4))
def test_quorums_overlap_agrees_with_exhaustive_search(parts: list[set[int]]) -> None:
    """If `quorums_overlap` returns True, no disjoint quorums exist. For simple configurations, the converse holds
    too.
    """
    first = Configuration(tuple(parts[0]), outgoing=tuple(parts[2]) if len(parts) > 2 else ())
    other = Configuration(tuple(parts[1]), outgoing=tuple(parts[3]) if len(parts) > 3 else ())
    all_replicas = set().union(*parts)
    splits = [set(some) for size in range(len(all_replicas) + 1) for some in combinations(all_replicas, size)]
    apart = any(has_quorum(first, some) and has_quorum(other, all_replicas - some) for some in splits)
    if quorums_overlap(first, other):
        assert not apart
    elif len(parts) == 2:
        # For joint configurations the function is conservative, so the converse is not checked.
        assert apart
