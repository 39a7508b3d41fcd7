"""Finds groups that have stopped: fewer than a majority of their voters can vote, as far as their nodes' answers show.

Owns the arithmetic. Invariants: a group with a leader has not stopped; the members are those that the replica with the
latest configuration names; a joint configuration needs a majority in both its halves. Must not know: how it is shown.
"""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.admin.status import Answer, GroupSnapshot, MemberSnapshot, leader_of, reached
from paramserver.consensus.core.dataclass import dataclass

ENTERING = ("voter", "incoming")
LEAVING = ("voter", "outgoing")


@dataclass(frozen=True, slots=True, kw_only=True)
class Stopped:
    """Nodes by the reason why their voters cannot vote: `forgetful` ones may have lost entries that they acknowledged,
    `broken` ones have no replica that runs, `silent` ones did not answer. `outgoing`: these are the voters of a joint
    configuration's old half."""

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
    """Among the nodes that responded, only the wrong state on node `diverged` covers some committed entries."""

    group: int
    diverged: int
    silent: tuple[int, ...]


def unrecoverable(answers: Sequence[Answer]) -> tuple[Unrecoverable, ...]:
    """Groups that wait for a silent node although a majority can vote (X4 sound-log-is-usable)."""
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


def _runs(member: MemberSnapshot, states: dict[int, GroupSnapshot]) -> bool:
    state = states.get(member.node)
    return state is not None and state.replica == member.replica and not state.problem and not state.removed
