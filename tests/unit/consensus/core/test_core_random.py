"""Safety under random faults, and tests of the safety checker itself.

The network drops, duplicates and reorders messages, disks lag, and replicas crash. The safety properties are checked
after every event. The seed is a test parameter, and a failing seed replays exactly.
"""

from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Configuration, HardState, Role
from paramserver.consensus.core.invariants import SafetyChecker, quorums_overlap
from paramserver.consensus.core.quorum import has_quorum
from tests.sampling import sample
from tests.unit.consensus.core.harness import Cluster, Disk, Host, configuration_entry, entry, follower
from tests.unit.consensus.core.random_faults import Chaos
from tests.unit.seeded import SEEDED


@pytest.mark.parametrize("seed", sample(range(16), 1, pytest.mark.slow))
@pytest.mark.usefixtures("protocol")
def test_random_faults_preserve_safety(seed: int) -> None:
    """The invariants hold through 2,500 random events. Afterwards, the group converges on one leader and one log."""
    chaos = Chaos(seed, 3 + 2 * (seed % 2))
    for _ in range(2500):
        chaos.event()
    # Remove all faults and let the replicas converge.
    chaos.cut = set()
    for _ in range(400):
        for host in chaos.hosts.values():
            host.persist()
            host.core.tick(10)
            for other in chaos.hosts:
                host.core.connection(other, closed=False)
            chaos.collect(host)
        chaos.random.shuffle(chaos.network)
        moving, chaos.network = chaos.network, []
        for message in moving:
            chaos.hosts[message.to].step(message)
        for host in chaos.hosts.values():
            chaos.collect(host)
        chaos.check()
    statuses = [host.core.status() for host in chaos.hosts.values()]
    assert sum(status.role is Role.LEADER for status in statuses) == 1
    ends = {(status.last_index, status.last_term, status.commit_index, status.applied_index) for status in statuses}
    assert len(ends) == 1
    assert statuses[0].commit_index == statuses[0].last_index


def test_random_faults_cover_expected_events() -> None:
    """One long run includes many proposals and commits, several terms and a snapshot transfer."""
    chaos = Chaos(3, 3)
    for _ in range(8000):
        chaos.event()
    assert chaos.proposed > 50
    assert max(host.term for host in chaos.hosts.values()) > 3
    assert chaos.installed > 0
    assert max(host.core.status().commit_index for host in chaos.hosts.values()) > 50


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
