"""Decides from the nodes' statuses whether a group can commit, and whether it could do so without one of its nodes.

This module judges no node. It combines the nodes' own verdicts (C11 one-verdict) with the state of their replicas.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import combinations

from paramserver.consensus.transport.fitness import State
from paramserver.server.catalogue.bootstrap import REPLICAS_MIN
from paramserver.server.observe.node_status import (
    Answer,
    GroupReport,
    MemberReport,
    NodeReport,
    leaders,
    reached,
)

LAG_S_MAX = 15
"""The limit on a voter's lag as its leader measures it."""
LAG_ENTRIES_MAX = 1000
"""The corresponding limit if the leader reports no seconds, because it gets no responses."""
NOT_KEEPING_UP = {
    State.UNKNOWN: "has not been measured yet",
    State.CATCHING_UP: "is far behind",
    State.STUCK: "is far behind, and stores nothing",
    State.UNFIT: "is unfit",
}

FRAGILE = "may stop if one more server fails"

Nodes = Mapping[int, NodeReport]


def why_unwritable(leader: NodeReport, state: GroupReport, nodes: Nodes) -> str:
    """Return why the group cannot commit a write, or an empty string."""
    if state.group in leader.suspended:
        return "the replicas have diverged"
    for voters in _quorums(state):
        causes = [cause for one in voters if (cause := _why_blocked(leader, one.node, nodes))]
        if 2 * len(causes) >= len(voters):
            return ", ".join(sorted(causes))
    return f"the leader, node {leader.node}, has a full disk" if leader.disk_full else ""


def why_incomplete(
    leader: NodeReport, state: GroupReport, nodes: Nodes, doubts: Mapping[int, str], servers: int, replicas: int
) -> str:
    """Return how the group falls short of a full set of current voters, or an empty string.

    `doubts` gives the reason why a node must not be relied on, whatever it reports. `servers` is the number of nodes
    that could hold a replica, and `replicas` is the cluster's setting.
    """
    for voters in _quorums(state):
        if len(voters) < REPLICAS_MIN <= servers:
            return f"{FRAGILE}: only {len(voters)} of {replicas} replicas; run paramserver rebalance"
        causes, links = _weaknesses(leader, state, voters, nodes, doubts)
        if (causes or links) and _margin(voters, causes, links) < 1:
            return f"{FRAGILE}: {', '.join(sorted(causes + links))}"
        if causes or (links and replicas > REPLICAS_MIN):
            return f"cannot count on every voter: {', '.join(sorted(causes or links))}"
        if len(voters) < replicas > REPLICAS_MIN:
            return f"cannot survive {replicas // 2} failures: only {len(voters)} of {replicas} replicas"
    return ""


def failures_survived(leader: NodeReport, state: GroupReport, nodes: Nodes, doubts: Mapping[int, str]) -> int:
    """Return how many more servers may fail, whichever they are, before the group stops."""
    margins = (_margin(voters, *_weaknesses(leader, state, voters, nodes, doubts)) for voters in _quorums(state))
    return max(0, min(margins, default=0))


def _weaknesses(
    leader: NodeReport, state: GroupReport, voters: Sequence[MemberReport], nodes: Nodes, doubts: Mapping[int, str]
) -> tuple[list[str], list[str]]:
    """Describe the voters that are not ready, and the missing connections between the others."""
    found = {one.node: _why_not_ready(leader, state, one, nodes) for one in voters}
    found |= {node: f"node {node} {doubt}" for node, doubt in doubts.items() if node in found}
    ready = [nodes[node] for node, cause in found.items() if not cause]
    links = [
        f"node {one.node} is not connected to node {other.node}"
        for one, other in combinations(ready, 2)
        if not _are_connected(one, other)
    ]
    return [cause for cause in found.values() if cause], links


def _margin(voters: Sequence[MemberReport], causes: Sequence[str], links: Sequence[str]) -> int:
    """Return the number of voters beyond a majority. Each missing connection counts as the loss of one voter."""
    return (len(voters) - 1) // 2 - len(causes) - len(links)


def commit_indexes(answers: Sequence[Answer]) -> dict[int, int]:
    """Map each group to the commit index of its leader."""
    return {state.group: state.commit_index for _, state in _leading(answers)}


def groups_needing(answers: Sequence[Answer], stopping: Collection[int], committed: Mapping[int, int]) -> list[int]:
    """Return the groups that could lose their majority if the nodes in `stopping` stopped together.

    `committed` maps each group to the index that a voter must have reached to count as caught up. A group is at risk if
    one of its voters stops and the other ready voters do not form a majority. For example, a group with voters
    1, 2 and 3 needs node 2 while node 3 is down, empty, unfit or behind. During a membership change (joint consensus),
    a group is assumed to need all of its voters.
    """
    nodes, found = {one.node: one for one in reached(answers)}, []
    for leader, state in _leading(answers):
        voters = [member for member in state.members if member.role != "learner"]
        if all(one.node not in stopping for one in voters):
            continue
        ready = [
            nodes[one.node]
            for one in voters
            if one.node not in stopping
            and one.match_index >= committed.get(state.group, 0)
            and not _why_not_ready(leader, state, one, nodes)
        ]
        # The next leader must be connected to a majority, which includes itself.
        supporters = max((sum(_are_connected(one, other) for other in ready) for one in ready), default=0)
        if state.joint or supporters <= len(voters) // 2:
            found.append(state.group)
    return found


def _leading(answers: Sequence[Answer]) -> list[tuple[NodeReport, GroupReport]]:
    """Return each group's leader, and the state that it reports."""
    leading = leaders(answers)
    return [(one, state) for one in reached(answers) for state in one.groups if leading.get(state.group) == one.node]


def _quorums(state: GroupReport) -> list[list[MemberReport]]:
    """Return the new and the old voters. A commit needs a majority of both, which differ only in a joint change."""
    sides = ([one for one in state.members if one.role in ("voter", side)] for side in ("incoming", "outgoing"))
    return [voters for voters in sides if voters]


def _are_connected(one: NodeReport, other: NodeReport) -> bool:
    return one.peer(other.node).connected and other.peer(one.node).connected


def _why_blocked(leader: NodeReport, number: int, nodes: Nodes) -> str:
    """Return why a node cannot store the leader's entries. A node that only the caller cannot reach may store them."""
    if (node := nodes.get(number)) is not None and node.disk_problem:
        return f"node {number} has a {node.disk_problem} disk"
    return "" if leader.peer(number).connected else f"node {number} is not connected to the leader"


def _receives_a_replica(node: NodeReport) -> bool:
    """Return whether one of the node's replicas is a learner, or is about to become one."""
    return any(
        all(one.replica != state.replica or one.role == "learner" for one in state.members)
        for state in node.groups
        if state.members and not state.removed
    )


def _why_not_ready(leader: NodeReport, state: GroupReport, voter: MemberReport, nodes: Nodes) -> str:
    """Return why a voter could not promptly take part in a commit."""
    if voter.node not in nodes:
        return f"node {voter.node} does not respond"
    node, peer = nodes[voter.node], leader.peer(voter.node)
    own = node.group(state.group)
    if own is None or own.replica != voter.replica or own.problem or own.forgetful or own.distrusted:
        return f"node {voter.node} has no intact replica"
    if blocked := _why_blocked(leader, voter.node, nodes):
        return blocked
    if own.term > state.term:
        return f"node {voter.node} has seen a later term than the leader"
    missing = state.commit_index - max(voter.match_index, own.flushed_index)
    if _receives_a_replica(node) and (node.verdict is None or node.verdict.state is not State.UNFIT):
        # The node's verdict and lag describe its new replica, so only this voter's own position counts.
        needs_snapshot = state.commit_index - missing < state.first_index - 1
        return f"node {voter.node} is far behind" if needs_snapshot or missing > LAG_ENTRIES_MAX else ""
    if node.verdict is not None and node.verdict.state in NOT_KEEPING_UP:
        return f"node {voter.node} {NOT_KEEPING_UP[node.verdict.state]}"
    # The leader may have seen a lag that the node's verdict does not show yet.
    entries = 0 if peer.lag_seconds else missing
    behind = peer.left_behind or peer.lag_seconds > LAG_S_MAX or entries > LAG_ENTRIES_MAX
    return f"node {voter.node} is far behind" if behind else ""
