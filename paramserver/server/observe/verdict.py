"""Judges the cluster's health from its nodes' statuses. `status`, `health` and the monitoring page share this verdict.

The verdict is UNAVAILABLE if a group cannot commit a write. It is OK only if there is no problem at all, which implies
that a cluster of three or more nodes would survive the loss of any one. Messages contain unescaped text from the nodes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP, DATA_REPLICAS
from paramserver.server.observe.node_status import (
    Answer,
    BlockSnapshot,
    GroupSnapshot,
    MemberSnapshot,
    NodeSnapshot,
    PeerSnapshot,
    UnreachableNode,
    leader_of,
    reached,
)
from paramserver.server.observe.zones import zone_warnings

OK, WARNING, UNAVAILABLE = "OK", "WARNING", "UNAVAILABLE"
LAG_S_MAX = 15
"""Followers always trail under load. Beyond this lag, a failover would take much of a client's default timeout."""
LAG_ENTRIES_MAX = 1000
"""The corresponding limit if the leader reports no seconds, because it is older than 0.8.0 or gets no responses."""
SERVER_CORES = 2
"""About the most cores that a server can use."""
BUSY = 0.5
"""A disk or CPU that is busier than this takes most of a step's time."""


@dataclass(frozen=True, slots=True)
class Verdict:
    level: str
    summary: str
    problems: list[str]
    serving: dict[int, int]
    """The node of each group's serving leader, or 0 if the group has none."""
    lag_seconds: dict[int, float | None]
    """The largest lag that a leader reports for each node, or None if a leader cannot measure it."""
    bottleneck: str
    """A sentence that names what limits training. It is empty if no worker is connected."""


def judge(answers: Sequence[Answer], groups: Iterable[int] = ()) -> Verdict:
    """Return the verdict. `groups` may list further groups, of which no responding node has a replica."""
    nodes = {node.node: node for node in reached(answers)}
    silent = [one for one in answers if isinstance(one, UnreachableNode)]
    members = {number for number, node in nodes.items() if node.state == "serving"} | {one.node for one in silent}
    serving = dict.fromkeys(sorted({CATALOGUE_GROUP, *groups, *(s.group for n in nodes.values() for s in n.groups)}), 0)
    findings: dict[str, list[int]] = defaultdict(list)
    unwritable = []
    for group in serving:
        leader = leader_of(answers, group)
        if leader is None or (state := leader.group(group)) is None or not state.serving:
            continue
        serving[group] = leader.node
        if cause := _why_unwritable(leader, state, nodes):
            unwritable.append(group)
            findings[f"cannot commit writes: {cause}"].append(group)
        elif len(members - {0}) >= DATA_REPLICAS and (cause := _why_fragile(leader, state, nodes)):
            findings[f"may stop if one more server fails: {cause}"].append(group)
    problems = [f"group{'s' * (len(some) > 1)} {_listed(some)} {text}" for text, some in findings.items()]
    problems += [*zone_warnings(answers), *_reported(list(nodes.values()))]
    problems += [f"no response from {one.address}: {one.cause}" for one in silent]
    level, summary = WARNING if problems else OK, "every group has a working leader"
    if unserved := [group for group, node in serving.items() if not node]:
        level, summary = UNAVAILABLE, f"groups without a working leader: {_listed(unserved)}"
    elif unwritable:
        level, summary = UNAVAILABLE, f"groups that cannot commit writes: {_listed(unwritable)}"
    peers = [peer for node in nodes.values() if node.pace for peer in node.pace.peers]
    leaders = [nodes[number] for number in set(serving.values()) - {0}]
    lags = {number: _lag_seconds(leaders, number) for number in nodes}
    summary = f"{len(nodes)} of {len(nodes) + len(silent)} nodes respond; {summary}"
    return Verdict(level, summary, problems, serving, lags, _bottleneck(nodes, peers))


def _lag_seconds(leaders: Sequence[NodeSnapshot], node: int) -> float | None:
    known = leaders and all(one.pace and one.peer(node).connected for one in leaders)
    return max(one.peer(node).lag_seconds for one in leaders) if known else None


def _quorums(state: GroupSnapshot) -> list[list[MemberSnapshot]]:
    """Return the new and the old voters. A commit needs a majority of both, which differ only in a joint change."""
    sides = ([one for one in state.members if one.role in ("voter", side)] for side in ("incoming", "outgoing"))
    return [voters for voters in sides if voters]


def _why_unwritable(leader: NodeSnapshot, state: GroupSnapshot, nodes: Mapping[int, NodeSnapshot]) -> str:
    if state.group in leader.suspended:
        return "the replicas have diverged"
    for voters in _quorums(state):
        causes = [cause for one in voters if (cause := _why_blocked(leader, one.node, nodes))]
        if 2 * len(causes) >= len(voters):
            return ", ".join(sorted(causes))
    return f"the leader, node {leader.node}, has a full disk" if leader.disk_full else ""


def _why_fragile(leader: NodeSnapshot, state: GroupSnapshot, nodes: Mapping[int, NodeSnapshot]) -> str:
    for voters in _quorums(state):
        if len(voters) < DATA_REPLICAS:
            return f"only {len(voters)} of {DATA_REPLICAS} replicas; run paramserver rebalance"
        causes = [cause for one in voters if (cause := _why_unfit(leader, state, one, nodes))]
        if 2 * (len(causes) + 1) >= len(voters):
            return ", ".join(sorted(causes))
    return ""


def _why_blocked(leader: NodeSnapshot, number: int, nodes: Mapping[int, NodeSnapshot]) -> str:
    """Return why a node cannot store the leader's entries. A node that only the caller cannot reach may store them."""
    if (node := nodes.get(number)) is not None and node.disk_problem:
        return f"node {number} has a {node.disk_problem} disk"
    return "" if leader.peer(number).connected else f"node {number} is not connected to the leader"


def _why_unfit(
    leader: NodeSnapshot, state: GroupSnapshot, voter: MemberSnapshot, nodes: Mapping[int, NodeSnapshot]
) -> str:
    """Return why a voter could not promptly take part in a commit."""
    if voter.node not in nodes:
        return f"node {voter.node} does not respond"
    own, peer = nodes[voter.node].group(state.group), leader.peer(voter.node)
    if own is None or own.replica != voter.replica or own.problem or own.forgetful or own.distrusted:
        return f"node {voter.node} has no intact replica"
    entries = 0 if peer.lag_seconds else state.commit_index - max(voter.match_index, own.flushed_index)
    behind = peer.left_behind or peer.lag_seconds > LAG_S_MAX or entries > LAG_ENTRIES_MAX
    return _why_blocked(leader, voter.node, nodes) or (f"node {voter.node} is far behind" if behind else "")


def _reported(nodes: Sequence[NodeSnapshot]) -> Iterator[str]:
    """Yield the replicas' problems, the alarms that do not repeat them, and the models whose digests differ."""
    blocks: dict[int, list[BlockSnapshot]] = defaultdict(list)
    for node in nodes:
        broken = [state for state in node.groups if state.problem]
        for state in broken:
            yield f"node {node.node}, group {state.group}: {state.problem.removeprefix(f'group {state.group}: ')}"
        yield from (f"node {node.node}: {one}" for one in node.alarms if not any(s.problem in one for s in broken))
        for block in (block for state in node.groups for block in state.blocks):
            blocks[block.model].append(block)
    for model, name in {model.model: model.name for node in nodes for model in node.models}.items():
        if "DIFFER" in (found := compare_digests(blocks[model])):
            yield f"model {name}: the replicas' digests {found}"


def compare_digests(blocks: Sequence[BlockSnapshot]) -> str:
    """Describe whether the replicas' digests (checksums) of each block of weights match at equal versions."""
    seen: dict[tuple[int, int], set[str]] = {}
    for block in blocks:
        if block.digest:
            seen.setdefault((block.block, block.version), set()).add(block.digest)
    odd = sorted({block for (block, _), digests in seen.items() if len(digests) > 1})
    if odd:
        return f"DIFFER in block{'s' * (len(odd) > 1)} {', '.join(map(str, odd))}"
    return "equal" if seen else ""


def _bottleneck(nodes: Mapping[int, NodeSnapshot], peers: Sequence[PeerSnapshot]) -> str:
    """Name the busiest resource of the followers that training waits for, or else of all nodes that keep up."""
    if not any(node.gauges.get("push_streams") for node in nodes.values()):
        return ""
    behind = {peer.node for peer in peers if peer.left_behind}
    awaited = {peer.node for peer in peers if peer.limiting and not peer.left_behind}
    uses = []
    for number in awaited or nodes.keys() - behind:
        if number in nodes and (pace := nodes[number].pace):
            uses.append((pace.disk_busy, f"the disk of node {number} ({pace.disk_busy:.0%} busy)"))
            uses.append((pace.cpu_cores / SERVER_CORES, f"the CPU of node {number} ({pace.cpu_cores:.1f} cores)"))
    share, resource = max(uses, default=(0, ""))
    if share > BUSY:
        return f"training is limited by {resource}"
    if awaited:
        return f"training is limited by node {min(awaited)}, which reports no busy disk or CPU: check its network"
    return resource and f"no server is saturated; the busiest resource is {resource}"


def _listed(groups: Iterable[int]) -> str:
    return " ".join(map(str, groups))
