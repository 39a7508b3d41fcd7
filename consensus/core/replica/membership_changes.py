"""Validate a membership change and compute its steps (Raft section 6; dissertation sections 4.2 and 4.3).

All functions are pure. A change of voters passes through a joint configuration, in which every decision needs a
majority of the old voters and a majority of the new voters. A change to only the learners, the homes (the nodes that
host the replicas) or the order of voters takes a single step.

Example: voters {1, 2, 3} change to {3, 4, 5}. With a direct switch, {1, 2} and {4, 5} could each elect a leader in the
same term. In the joint configuration neither pair is a quorum, but {2, 3, 4} is. Once the joint configuration commits,
the leader appends {3, 4, 5}.

Invariants: two consecutive configurations share a set of voters, so their quorums overlap. Every new voter was a
learner first. No replica ID is used twice (I1 replica-identity).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace

from paramserver.consensus.core.configuration import members_of, next_replica_of, problem_of
from paramserver.consensus.core.interface import Configuration, Home, MembershipChange, ReplicaId
from paramserver.consensus.core.quorum import majority


def target_of(current: Configuration, change: MembershipChange) -> Configuration:
    """Return the final configuration of the change. Use `static_problem` to check whether it is valid."""
    members = {*change.voters, *change.learners}
    homes = {home.replica: home for home in (*_homes_of(members, current.homes), *change.homes)}
    return Configuration(
        voters=change.voters,
        learners=change.learners,
        homes=_homes_of(homes, homes.values()),
        next_replica=max(next_replica_of(current), max(members, default=0) + 1),
    )


def first_step(current: Configuration, target: Configuration) -> Configuration:
    """Return the configuration to append first. This is `target` if the voters stay the same, or else a joint one."""
    if set(current.voters) == set(target.voters):
        return target
    joint = replace(target, outgoing=current.voters)
    homes = {home.replica: home for home in (*current.homes, *target.homes)}
    return replace(joint, homes=_homes_of(members_of(joint), homes.values()))


def final_step(joint: Configuration) -> Configuration:
    """Return the configuration that follows a joint configuration."""
    final = replace(joint, outgoing=())
    return replace(final, homes=_homes_of(members_of(final), joint.homes))


def _homes_of(members: Collection[ReplicaId], homes: Iterable[Home]) -> tuple[Home, ...]:
    return tuple(sorted((home for home in homes if home.replica in members), key=lambda home: home.replica))


def same(one: Configuration, other: Configuration) -> bool:
    """Return whether both configurations have the same voters (in the same order), learners and homes."""
    return (
        one.voters == other.voters
        and set(one.learners) == set(other.learners)
        and {home.replica: home for home in one.homes} == {home.replica: home for home in other.homes}
    )


def static_problem(current: Configuration, target: Configuration, change: MembershipChange) -> str:
    """Return the reason why the change can never be made, or an empty string. `current` must not be joint."""
    if not target.voters:
        return f"a group needs at least one voter; the change would remove {_names(current.voters)} and leave none"
    problem = problem_of(target)
    if problem:
        return f"the new configuration is invalid: {problem}"
    strangers = sorted(members_of(target) - members_of(current))
    spent = [replica for replica in strangers if replica < next_replica_of(current)]
    if spent:
        return (
            f"{_names(spent)} was removed or skipped, and IDs are never reused; a new replica needs an ID of "
            f"at least {next_replica_of(current)}"
        )
    demoted = sorted(set(current.voters) & set(target.learners))
    if demoted:
        return f"{_names(demoted)} is a voter and cannot become a learner again; remove it and add a new replica"
    unprepared = sorted(set(target.voters) - set(current.voters) - set(current.learners))
    if unprepared:
        return f"{_names(unprepared)} must be a learner that has caught up before it votes: add it as a learner first"
    return problem_of(first_step(current, target)) or _home_problem(current, change)


def _home_problem(current: Configuration, change: MembershipChange) -> str:
    known = {home.replica: home for home in current.homes}
    for home in change.homes:
        before = known.get(home.replica)
        if before is not None and (before.node, before.uuid) != (home.node, home.uuid):
            return f"replica {home.replica} is on node {before.node} and cannot move; add a new replica instead"
    return ""


def quorum_problem(current: Configuration, target: Configuration, reachable: Collection[ReplicaId]) -> str:
    """Return the reason why the change would leave the group without a quorum, or an empty string.

    A majority of the old voters and a majority of the new voters must be reachable. Otherwise the group could commit
    nothing until the unreachable replicas return.
    """
    if set(current.voters) == set(target.voters):
        return ""
    doing = _what(current, target)
    for voters, when in (
        (target.voters, f"{doing} would leave"),
        (current.voters, f"{doing} needs the present voters:"),
    ):
        alive = [voter for voter in voters if voter in reachable]
        if len(alive) < majority(len(voters)):
            silent = [voter for voter in voters if voter not in reachable]
            return (
                f"{when} {len(alive)} of {len(voters)} voters reachable ({_names(silent)} does not answer); "
                f"a majority of {len(voters)} is {majority(len(voters))}"
            )
    return ""


def _what(current: Configuration, target: Configuration) -> str:
    removed = [voter for voter in current.voters if voter not in target.voters]
    added = [voter for voter in target.voters if voter not in current.voters]
    parts = [f"removing {_names(removed)}"] if removed else []
    parts += [f"promoting {_names(added)}"] if added else []
    return " and ".join(parts)


def _names(replicas: Iterable[ReplicaId]) -> str:
    names = [str(replica) for replica in replicas]
    return f"replica {names[0]}" if len(names) == 1 else f"replicas {', '.join(names)}"
