"""Finds the Raft groups that have lost their quorum, based on the status of the nodes.

A group has stopped if it has no leader and fewer than a majority of its voters can vote. The members are taken from the
replica with the newest configuration. During a membership change (joint configuration), the group needs a majority of
both its old and its new voters.
"""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.admin.status import Answer, GroupReport, MemberReport, leader_of, reached
from paramserver.consensus.core.dataclass import dataclass

ENTERING = ("voter", "incoming")
LEAVING = ("voter", "outgoing")


@dataclass(frozen=True, slots=True, kw_only=True)
class Stopped:
    """A group without a quorum, and the reasons why its voters cannot vote.

    `forgetful` lists the nodes that may have lost entries that they acknowledged. `broken` lists the nodes with no
    running replica, and `silent` lists those that did not respond. `outgoing` is true if the group is in a joint
    configuration and its old voters lack a quorum. The other fields then describe those old voters.
    """

    group: int
    voters: int
    needed: int
    forgetful: tuple[int, ...]
    broken: tuple[int, ...]
    silent: tuple[int, ...]
    outgoing: bool = False


def stopped(answers: Sequence[Answer]) -> tuple[Stopped, ...]:
    groups = sorted({state.group for node in reached(answers) for state in node.groups if state.members})
    found = (_stopped(answers, group) for group in groups if leader_of(answers, group) is None)
    return tuple(one for one in found if one is not None)


def _stopped(answers: Sequence[Answer], group: int) -> Stopped | None:
    asked = {node.node for node in reached(answers)}
    states = {node.node: state for node in reached(answers) if (state := node.group(group)) is not None}
    known = [state for state in states.values() if state.members]
    best = max(known, key=lambda state: (state.configuration_index, state.term))
    for roles in (ENTERING, LEAVING):
        voters = [one for one in best.members if one.role in roles]
        silent = tuple(sorted(one.node for one in voters if one.node not in asked))
        broken = tuple(sorted(one.node for one in voters if one.node in asked and not _runs(one, states)))
        forgetful = tuple(sorted(one.node for one in voters if _runs(one, states) and states[one.node].forgetful))
        needed = len(voters) // 2 + 1
        if len(voters) - len(silent) - len(broken) - len(forgetful) < needed:
            return Stopped(
                group=group,
                voters=len(voters),
                needed=needed,
                forgetful=forgetful,
                broken=broken,
                silent=silent,
                outgoing=roles is LEAVING and best.joint,
            )
    return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Unrecoverable:
    """A group that cannot be repaired from the nodes that responded.

    The replica on node `diverged` has an incorrect state, so it must be rebuilt from another replica. However, the
    other reachable replicas lack some committed entries, and the diverged replica has already removed those entries
    from its own log. The `silent` nodes did not respond, and may still have them.
    """

    group: int
    diverged: int
    silent: tuple[int, ...]


def unrecoverable(answers: Sequence[Answer]) -> tuple[Unrecoverable, ...]:
    """Return the groups that can be repaired only from a node that is unreachable (X4 sound-log-is-usable)."""
    nodes = reached(answers)
    asked = {node.node for node in nodes}
    found: dict[int, Unrecoverable] = {}
    for node in nodes:
        for wrong in (state for state in node.groups if state.distrusted):
            states = [state for other in nodes if (state := other.group(wrong.group)) is not None]
            held = max((state.last_index for state in states if not state.distrusted), default=None)
            silent = tuple(sorted(one.node for one in wrong.members if one.node not in asked))
            if silent and held is not None and held + 1 < wrong.first_index:
                found[wrong.group] = Unrecoverable(group=wrong.group, diverged=node.node, silent=silent)
    return tuple(found[group] for group in sorted(found))


def _runs(member: MemberReport, states: dict[int, GroupReport]) -> bool:
    state = states.get(member.node)
    return state is not None and state.replica == member.replica and not state.problem and not state.removed
