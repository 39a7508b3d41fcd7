"""Cores on a network that loses, doubles and reorders, on disks that lag and crash; the safety properties after every
event.

A failing seed replays exactly: the seed is the test's parameter.
"""

from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Configuration, HardState, Role
from paramserver.consensus.core.invariants import SafetyChecker, quorums_overlap
from paramserver.consensus.core.quorum import has_quorum
from tests.unit.consensus.core.harness import Cluster, Disk, Host, configuration_entry, entry, follower
from tests.unit.consensus.core.random_faults import Chaos
from tests.unit.seeded import SEEDED


@pytest.mark.parametrize(("seed", "size"), [(seed, 3 + 2 * (seed % 2)) for seed in range(16)])
@pytest.mark.usefixtures("protocol")
def test_random_faults_break_no_promise(seed: int, size: int) -> None:
    chaos = Chaos(seed, size)
    for _ in range(2500):
        chaos.event()
    # After healing everything moves again, and everybody ends up with the same.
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
    ends = {(one.last_index, one.last_term, one.commit_index, one.applied_index) for one in statuses}
    assert len(ends) == 1
    assert statuses[0].commit_index == statuses[0].last_index


def test_the_random_test_reaches_what_it_should() -> None:
    chaos = Chaos(3, 3)
    for _ in range(6000):
        chaos.event()
    assert chaos.proposed > 50
    assert max(host.term for host in chaos.hosts.values()) > 3
    assert chaos.installed > 0
    assert max(host.core.status().commit_index for host in chaos.hosts.values()) > 50


# --- the checker notices --------------------------------------------------------------------------------------------


def test_checker_notices_two_leaders_of_a_term() -> None:
    checker = SafetyChecker()
    one, two = (follower(1, replica=replica).lead() for replica in (1, 2))
    checker.check([one.core])
    with pytest.raises(InvariantViolated, match="leads term 2"):
        checker.check([one.core, two.core])


def test_checker_notices_logs_that_do_not_match() -> None:
    checker = SafetyChecker()
    checker.check([follower(1, 1, replica=1).core])
    other = follower(replica=2, term=1)
    other.append(entry(1, 1, b"another payload"), entry(1, 2, b"1.2"), sender=1)
    with pytest.raises(InvariantViolated, match="entry 1 of term 1"):
        checker.check([other.core])


def test_checker_notices_another_history_below_the_same_entry() -> None:
    checker = SafetyChecker()
    checker.check([follower(1, 2, 3, replica=1).core])
    other = follower(replica=2, term=3)
    other.append(entry(1, 1, b"1.1"), entry(1, 2, b"1.2"), entry(3, 3, b"3.3"), sender=1)
    with pytest.raises(InvariantViolated, match="does not follow"):
        checker.check([other.core])


def test_checker_notices_a_leader_without_a_committed_entry() -> None:
    checker = SafetyChecker()
    checker.check([follower(1, 1, replica=1, commit=2).core])
    with pytest.raises(InvariantViolated, match="without entry 2"):
        checker.check([follower(1, replica=2).lead().core])


def test_checker_notices_two_committed_entries_at_one_index() -> None:
    checker = SafetyChecker()
    checker.check([follower(1, 1, replica=1, commit=2).core])
    with pytest.raises(InvariantViolated, match="elsewhere"):
        checker.check([follower(1, 2, replica=2, commit=2).core])


def test_checker_allows_restarts() -> None:
    checker = SafetyChecker()
    cluster = Cluster.of_size(3)
    cluster.elect()
    for host in cluster.up():
        checker.check([one.core for one in cluster.up()])
        host.start()
        checker.check([one.core for one in cluster.up()])


def with_configurations(replica: int, *configurations: Configuration, commit: int = 0, last_term: int = 1) -> Host:
    """A replica whose log holds these from index 1 on, of term 1, the last of `last_term`."""
    terms = [*[1] * (len(configurations) - 1), last_term]
    entries = [configuration_entry(terms[at], at + 1, one) for at, one in enumerate(configurations)]
    return Host(replica, disk=Disk(HardState(last_term, 0, commit), entries))


def test_checker_notices_configurations_that_follow_each_other_without_a_common_quorum() -> None:
    checker = SafetyChecker()
    five = Configuration((1, 2, 3, 4, 5))
    checker.check([with_configurations(1, five, Configuration((1, 2, 3, 4))).core])
    with pytest.raises(InvariantViolated, match="may miss"):
        checker.check([with_configurations(1, five, Configuration((4, 5, 6))).core])


def test_checker_notices_two_configurations_in_force_that_can_decide_apart() -> None:
    """The bug of 2015 (bug: change_before_own_term): each goes together with what it follows, the two don't."""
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
def test_overlap_of_quorums_is_what_trying_them_all_finds(parts: list[set[int]]) -> None:
    first = Configuration(tuple(parts[0]), outgoing=tuple(parts[2]) if len(parts) > 2 else ())
    other = Configuration(tuple(parts[1]), outgoing=tuple(parts[3]) if len(parts) > 3 else ())
    everybody = set().union(*parts)
    splits = [set(some) for size in range(len(everybody) + 1) for some in combinations(everybody, size)]
    apart = any(has_quorum(first, some) and has_quorum(other, everybody - some) for some in splits)
    if quorums_overlap(first, other):
        assert not apart
    elif len(parts) == 2:
        # With two electorates on a side it is a bound only: four majorities can be in each other's way.
        assert apart
