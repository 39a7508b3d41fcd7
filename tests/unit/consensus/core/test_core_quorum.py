"""Quorum arithmetic, compared with naive reference implementations (bug: leader_commits_alone)."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Configuration
from paramserver.consensus.core.quorum import (
    VoteOutcome,
    committed_index,
    election_outcome,
    has_quorum,
    majority,
    quorum_index,
    vote_outcome,
)
from tests.unit.seeded import SEEDED


def naive_quorum_index(matches: list[int]) -> int:
    """Return the highest index that more than half of the voters have reached."""
    best = 0
    for index in range(max(matches) + 1):
        reached = [match for match in matches if match >= index]
        if len(reached) > len(matches) - len(reached):
            best = index
    return best


@settings(SEEDED)
@given(st.lists(st.integers(0, 30), min_size=1, max_size=9))
def test_quorum_index_matches_naive_count(matches: list[int]) -> None:
    assert quorum_index(matches) == naive_quorum_index(matches)


@settings(SEEDED)
@given(st.lists(st.integers(0, 30), min_size=1, max_size=9), st.randoms())
def test_quorum_index_is_independent_of_voter_order(matches: list[int], random) -> None:  # type: ignore[no-untyped-def]
    shuffled = list(matches)
    random.shuffle(shuffled)
    assert quorum_index(shuffled) == quorum_index(matches)


@settings(SEEDED)
@given(st.integers(1, 99))
def test_two_majorities_share_a_member(voters: int) -> None:
    assert 2 * majority(voters) > voters
    assert 2 * (majority(voters) - 1) <= voters


@settings(SEEDED)
@given(
    st.sets(st.integers(1, 9), min_size=1, max_size=7),
    st.sets(st.integers(1, 9)),
    st.sets(st.integers(1, 9)),
)
def test_vote_outcome_matches_naive_count(voters: set[int], granted: set[int], rejected: set[int]) -> None:
    """A vote is won with a majority, pending while a majority is still possible, and lost otherwise."""
    yes = voters & granted
    open_ = voters - granted - rejected
    outcome = vote_outcome(voters, granted=granted, refused=rejected)
    if 2 * len(yes) > len(voters):
        assert outcome is VoteOutcome.WON
    elif 2 * (len(yes) + len(open_)) > len(voters):
        assert outcome is VoteOutcome.PENDING
    else:
        assert outcome is VoteOutcome.LOST


def test_quorum_index_rejects_empty_voter_list() -> None:
    with pytest.raises(InvariantViolated, match="at least one voter"):
        quorum_index([])


# --- simple and joint configurations (bug: leader_commits_alone) ----------------------------------------------------

replicas = st.integers(1, 7)
configurations = st.builds(
    lambda voters, outgoing: Configuration(tuple(voters), outgoing=tuple(outgoing)),
    st.lists(replicas, min_size=1, max_size=7, unique=True),
    st.lists(replicas, max_size=7, unique=True),
)


def naive_has_quorum(configuration: Configuration, members: set[int]) -> bool:
    """Return whether `members` contains a majority of the voters, and of the outgoing voters if there are any."""
    for voters in (configuration.voters, configuration.outgoing):
        if voters and len(set(voters) & members) <= len(set(voters) - members):
            return False
    return True


@settings(SEEDED)
@given(configurations, st.sets(st.integers(1, 9)))
def test_joint_quorum_needs_old_and_new_majorities(configuration: Configuration, members: set[int]) -> None:
    assert has_quorum(configuration, members) == naive_has_quorum(configuration, members)


@settings(SEEDED)
@given(configurations, st.dictionaries(st.integers(1, 9), st.integers(0, 12)))
def test_committed_index_is_the_highest_that_a_quorum_holds(
    configuration: Configuration, matches: dict[int, int]
) -> None:
    """For generated configurations and match indexes, `committed_index` agrees with a brute-force search."""
    naive = max(
        index
        for index in range(13)
        if index == 0
        or naive_has_quorum(configuration, {member for member, match in matches.items() if match >= index})
    )
    assert committed_index(configuration, matches) == naive


@settings(SEEDED)
@given(configurations, st.sets(st.integers(1, 9)), st.sets(st.integers(1, 9)))
def test_joint_election_outcome_matches_naive_count(
    configuration: Configuration, granted: set[int], rejected: set[int]
) -> None:
    """An election is won with both majorities, pending while both are still possible, and lost otherwise."""
    outcome = election_outcome(configuration, granted=granted, refused=rejected)
    if naive_has_quorum(configuration, granted):
        assert outcome is VoteOutcome.WON
    elif naive_has_quorum(configuration, set(range(1, 8)) - (rejected - granted)):
        assert outcome is VoteOutcome.PENDING
    else:
        assert outcome is VoteOutcome.LOST


@settings(SEEDED)
@given(configurations, st.data())
def test_quorums_of_adjacent_configurations_overlap(joint: Configuration, data: st.DataObject) -> None:
    """Every quorum of a joint configuration intersects every quorum of the old and of the new configuration."""
    if not joint.outgoing:
        return
    all_replicas = sorted({*joint.voters, *joint.outgoing})
    some = set(data.draw(st.lists(st.sampled_from(all_replicas), unique=True)))
    others = set(all_replicas) - some
    for end in (Configuration(joint.voters), Configuration(joint.outgoing)):
        assert not (has_quorum(joint, some) and has_quorum(end, others))
