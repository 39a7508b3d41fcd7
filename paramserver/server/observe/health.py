"""Judges the cluster's health from its nodes' statuses. `status`, `health` and the monitoring page share the result.

The level is UNAVAILABLE if a group cannot commit a write. It is OK only if there is no problem at all, which implies
that every voter of every group is current (I11 health-counts-voters). A silent node without replicas is no problem.
Messages contain unescaped text from the nodes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.transport.fitness import Cause, State, Verdict
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP, REPLICAS_MIN
from paramserver.server.catalogue.placement.relevance import nodes_that_matter
from paramserver.server.catalogue.state import NodeRecord, NodeState
from paramserver.server.observe.node_status import (
    Answer,
    BlockReport,
    GroupReport,
    NodeReport,
    PaceReport,
    PeerReport,
    UnreachableNode,
    leader_of,
    reached,
)
from paramserver.server.observe.redundancy import failures_survived, why_incomplete, why_unwritable
from paramserver.server.observe.zones import machine_warnings, zone_warnings

OK, WARNING, UNAVAILABLE = "OK", "WARNING", "UNAVAILABLE"
SERVER_CORES = 2
"""About the most cores that a server can use."""
BUSY = 0.5
"""A disk or CPU that is busier than this takes most of a step's time."""
UNKNOWN_CAUSE = "; the cause is unknown"


@dataclass(frozen=True, slots=True)
class ClusterHealth:
    level: str
    summary: str
    problems: list[str]
    serving: dict[int, int]
    """The node of each group's serving leader, or 0 if the group has none."""
    lag_seconds: dict[int, float | None]
    """The largest lag that a leader reports for each node, or None if a leader cannot measure it."""
    bottleneck: str
    """A sentence that names what limits training. It is empty if no worker is connected."""
    replicas: int
    """The cluster's setting for the number of replicas per group."""
    failures_survived: int
    """How many more servers may fail right now, whichever they are, before some group stops."""

    @property
    def redundancy(self) -> str:
        more = f"{self.failures_survived or 'no'} more server failure{'s' * (self.failures_survived != 1)}"
        return "" if self.level == UNAVAILABLE else f"replicas {self.replicas}: the cluster survives {more}"


@dataclass(frozen=True, slots=True, kw_only=True)
class _Survey:
    """The facts about nodes and groups that the steps of `judge` share."""

    responding: Sequence[NodeReport]
    members: Sequence[NodeReport]
    """The responding servers, without those that have a node's number but not its data directory."""
    nodes: dict[int, NodeReport]
    """The members, by number."""
    silent: list[UnreachableNode]
    serving: dict[int, int]
    """The node of each group's serving leader, or 0 if the group has none."""
    led: dict[int, GroupReport]
    """The report of each serving leader, by group."""
    holders: set[int]
    """The nodes on which a serving leader lists a replica."""
    mattering: set[int]
    """The nodes that count towards the cluster's size, according to `nodes_that_matter`."""
    draining: set[int]
    replicas: int


def judge(
    answers: Sequence[Answer], groups: Iterable[int] = (), records: Mapping[int, NodeRecord] | None = None
) -> ClusterHealth:
    """Return the health.

    Args:
        answers: The status of each server, or why it has not responded.
        groups: All groups, including those of which no responding node has a replica.
        records: The metadata group's records of the nodes. Without them, each server is taken for the node that it
            claims to be, and no node for draining.
    """
    survey = _survey(answers, groups, records)
    doubts = _doubts(survey, records)
    findings, unwritable = _judge_groups(survey, doubts)
    absent = _absent(survey)
    problems = [
        *findings,
        *_placement_warnings(survey),
        *_reported(survey.responding),
        *(_why_silent(one, survey.members) for one in absent),
    ]
    outage = _outage(survey.serving, unwritable)
    responding = len(survey.responding)
    summary = (
        f"{responding} of {responding + len(absent)} nodes respond; {outage or 'every group has a working leader'}"
    )
    leaders = [survey.nodes[number] for number in set(survey.serving.values()) - {0}]
    lags = {node.node: _lag_seconds(leaders, node.node) for node in survey.responding}
    peers = [peer for node in survey.nodes.values() if node.pace for peer in node.pace.peers]
    level = _level(outage, problems)
    bottleneck, survived = _bottleneck(survey.nodes, peers), 0 if outage else _failures_survived(survey, doubts)
    return ClusterHealth(level, summary, problems, survey.serving, lags, bottleneck, survey.replicas, survived)


def _survey(answers: Sequence[Answer], groups: Iterable[int], records: Mapping[int, NodeRecord] | None) -> _Survey:
    members = reached(without_strangers(answers, records))
    nodes = {node.node: node for node in members}
    silent = [one for one in answers if isinstance(one, UnreachableNode)]
    serving, led = _serving_leaders(members, groups)
    holders = {member.node for state in led.values() for member in state.members}
    serves = {node.node for node in members if node.state == "serving"}
    return _Survey(
        responding=reached(answers),
        members=members,
        nodes=nodes,
        silent=silent,
        serving=serving,
        led=led,
        holders=holders,
        mattering=nodes_that_matter({*nodes, *holders, *(one.node for one in silent)}, serves, holders),
        draining={number for number, one in (records or {}).items() if one.state is NodeState.DRAINING},
        replicas=_replicas(members, nodes.get(serving[CATALOGUE_GROUP])),
    )


def _replicas(members: Sequence[NodeReport], leader: NodeReport | None) -> int:
    """Return the number of replicas per group. The metadata group's leader is the first to know of a change."""
    return max((node.replicas for node in ([leader] if leader else members)), default=0) or REPLICAS_MIN


def _failures_survived(survey: _Survey, doubts: Mapping[int, str]) -> int:
    leaders = ((survey.nodes[survey.serving[group]], state) for group, state in survey.led.items())
    return min(failures_survived(leader, state, survey.nodes, doubts) for leader, state in leaders)


def _serving_leaders(
    members: Sequence[NodeReport], groups: Iterable[int]
) -> tuple[dict[int, int], dict[int, GroupReport]]:
    """Return the node of each group's serving leader (0 if there is none), and the reports of those leaders."""
    hosted = (state.group for node in members for state in node.groups)
    serving = dict.fromkeys(sorted({CATALOGUE_GROUP, *groups, *hosted}), 0)
    led = {}
    for group in serving:
        leader = leader_of(members, group)
        if leader is None:
            continue
        state = leader.group(group)
        if state is not None and state.serving:
            serving[group], led[group] = leader.node, state
    return serving, led


def _doubts(survey: _Survey, records: Mapping[int, NodeRecord] | None) -> dict[int, str]:
    """Return the nodes whose replicas must not count towards redundancy, each with its most serious reason."""
    doubts = dict.fromkeys(survey.draining, "is draining")
    if records is not None:
        # While a cluster starts, its nodes are not all recorded yet.
        unrecorded = (number for number in survey.nodes if number not in records or not records[number].node_uuid)
        doubts |= dict.fromkeys(unrecorded, "is not recorded yet")
    strangers = {one.node for one in survey.responding} - survey.nodes.keys()
    return doubts | dict.fromkeys(strangers, "has no intact replica")


def _judge_groups(survey: _Survey, doubts: Mapping[int, str]) -> tuple[list[str], list[int]]:
    """Return the problems of the groups that have a leader, and the groups that cannot commit writes.

    Groups with the same problem share one message.
    """
    findings: dict[str, list[int]] = defaultdict(list)
    unwritable = []
    staying = len(survey.mattering - survey.draining)
    for group, state in survey.led.items():
        leader = survey.nodes[survey.serving[group]]
        if cause := why_unwritable(leader, state, survey.nodes):
            unwritable.append(group)
            findings[f"cannot commit writes: {cause}"].append(group)
        elif finding := why_incomplete(leader, state, survey.nodes, doubts, staying, survey.replicas):
            findings[finding].append(group)
    return [f"{_named(some)} {text}" for text, some in findings.items()], unwritable


def _placement_warnings(survey: _Survey) -> list[str]:
    """Judge the zones and machines of the nodes that hold replicas, or that could receive some."""
    usable = survey.holders | (survey.mattering - survey.draining)
    placed = [node for node in survey.members if node.node in usable]
    return [*zone_warnings(placed), *machine_warnings(placed)]


def _absent(survey: _Survey) -> list[UnreachableNode]:
    """Return the silent nodes that are a problem. All are, unless every group's leader has named its members."""
    if not all(survey.serving.values()) or not all(state.members for state in survey.led.values()):
        return survey.silent
    missed = survey.mattering - survey.nodes.keys()
    if survey.holders - survey.nodes.keys():
        missed.add(0)  # An address of no known node, such as that of a removed one, could be any silent member's.
    return [one for one in survey.silent if one.node in missed]


def _outage(serving: Mapping[int, int], unwritable: Sequence[int]) -> str:
    """Name the groups that cannot commit a write, or return an empty string."""
    unserved = [group for group, node in serving.items() if not node]
    if unserved:
        return f"{_named(unserved)} {'have' if len(unserved) > 1 else 'has'} no working leader"
    return f"{_named(unwritable)} cannot commit writes" if unwritable else ""


def _level(outage: str, problems: Sequence[str]) -> str:
    if outage:
        return UNAVAILABLE
    return WARNING if problems else OK


def without_strangers(answers: Sequence[Answer], records: Mapping[int, NodeRecord] | None) -> list[Answer]:
    """Omit the servers that have a node's number, but not its recorded data directory."""

    def is_stranger(node: NodeReport) -> bool:
        record = (records or {}).get(node.node)
        if record is None or not record.node_uuid:
            return False
        return record.node_uuid.hex() != node.node_uuid or record.state is NodeState.REMOVED

    return [one for one in answers if not isinstance(one, NodeReport) or not is_stranger(one)]


def fault_known_to_peers(node: int, peers: Iterable[NodeReport]) -> Verdict | None:
    """Return the verdict of an unfit node from its peers. Such a node may be too slow to report its own status."""
    reports = (peer.peer(node).verdict for peer in peers)
    verdicts = (report.parsed() for report in reports if report is not None)
    return next((verdict for verdict in verdicts if verdict.state is State.UNFIT), None)


def _why_silent(silent: UnreachableNode, peers: Iterable[NodeReport]) -> str:
    text = f"no response from {silent.address}: {silent.cause}"
    fault = fault_known_to_peers(silent.node, peers)
    return f"{text}; node {silent.node} reports to its peers that {fault.describe()}" if fault else text


def _lag_seconds(leaders: Sequence[NodeReport], node: int) -> float | None:
    known = leaders and all(one.pace and one.peer(node).connected for one in leaders)
    return max(one.peer(node).lag_seconds for one in leaders) if known else None


def _reported(nodes: Sequence[NodeReport]) -> Iterator[str]:
    """Yield the replicas' problems, the alarms that do not repeat them, and the models whose digests differ."""
    blocks: dict[int, list[BlockReport]] = defaultdict(list)
    wiped = _wiped(nodes)
    yield from wiped.values()
    for node in nodes:
        broken = [state for state in node.groups if state.problem]
        for state in broken:
            yield f"node {node.node}, group {state.group}: {state.problem.removeprefix(f'group {state.group}: ')}"
        repeated = [*wiped, *(state.problem for state in broken)]
        yield from (f"node {node.node}: {one}" for one in node.alarms if not any(text in one for text in repeated))
        for block in (block for state in node.groups for block in state.blocks):
            blocks[block.model].append(block)
    for model, name in {model.model: model.name for node in nodes for model in node.models}.items():
        if "DIFFER" in (found := compare_digests(blocks[model])):
            yield f"model {name}: the replicas' digests {found}"


def _wiped(nodes: Sequence[NodeReport]) -> dict[str, str]:
    """Describe each wiped node once. The key is the text by which its peers' rejections, and its own, name it."""
    found = {}
    for node in nodes:
        named = f"node {node.node} has data directory {node.node_uuid}"
        if node.state == "waiting" and any(named in alarm for one in nodes for alarm in one.alarms):
            found[named] = (
                f"node {node.node} was wiped or replaced: wait for healing, or run paramserver node replace "
                f"{node.node} {node.node}={node.address} (if most disks are lost, keep the others: paramserver backup "
                "rescue)"
            )
    return found


def compare_digests(blocks: Sequence[BlockReport]) -> str:
    """Describe whether the replicas' digests (checksums) of each block of weights match at equal versions."""
    seen: dict[tuple[int, int], set[str]] = {}
    for block in blocks:
        if block.digest:
            seen.setdefault((block.block, block.version), set()).add(block.digest)
    odd = sorted({block for (block, _), digests in seen.items() if len(digests) > 1})
    if odd:
        return f"DIFFER in block{'s' * (len(odd) > 1)} {', '.join(map(str, odd))}"
    return "equal" if seen else ""


def _bottleneck(nodes: Mapping[int, NodeReport], peers: Sequence[PeerReport]) -> str:
    """Name the node that sets the pace and its cause, or else the busiest resource of the nodes that keep up."""
    if not any(node.gauges.get("push_streams") for node in nodes.values()):
        return ""
    verdicts = {number: node.verdict for number, node in nodes.items() if node.verdict is not None}
    behind = {peer.node for peer in peers if peer.left_behind}
    slower = [number for number, verdict in verdicts.items() if _sets_pace(verdict)]
    if slower:
        slowest = max(slower, key=lambda number: verdicts[number].slowdown)
        return f"training is limited by {_slow_part(nodes[slowest], verdicts[slowest].cause)}"
    if awaited := {peer.node for peer in peers if peer.limiting and not peer.left_behind}:
        number = min(awaited)
        catching_up = number in verdicts and verdicts[number].state is State.CATCHING_UP
        return f"training is limited by node {number}{', which is catching up' if catching_up else UNKNOWN_CAUSE}"
    uses = [use for number, node in nodes.items() if number not in behind for use in _uses(node)]
    share, resource = max(uses, default=(0, ""))
    if share > BUSY:
        return f"{'reads are' if _only_read(nodes.values()) else 'training is'} limited by {resource}"
    return resource and f"no server is saturated; the busiest resource is {resource}"


def _only_read(nodes: Collection[NodeReport]) -> bool:
    """Return whether clients read, while the connected workers are idle."""
    is_pushed_to = any(state.load.pushes_per_s for node in nodes for state in node.groups)
    return not is_pushed_to and any(node.reads for node in nodes)


def _sets_pace(verdict: Verdict) -> bool:
    return verdict.state is State.SLOWER or (verdict.state is State.CATCHING_UP and verdict.slowdown > 0)


def _slow_part(node: NodeReport, cause: Cause) -> str:
    pace = node.pace or PaceReport()
    parts = {
        Cause.SLOW_DISK: f"the disk of node {node.node} ({pace.disk_busy:.0%} busy)",
        Cause.CPU: f"the CPU of node {node.node} (throttled or overloaded {pace.cpu_waiting:.0%} of the time)",
        Cause.SMALL_VOLUME: f"the small volume of node {node.node}",
        Cause.PAUSES: f"the pauses of node {node.node}",
    }
    return parts.get(cause, f"node {node.node}{UNKNOWN_CAUSE}")


def _uses(node: NodeReport) -> list[tuple[float, str]]:
    """Return the node's resources, each with the share of its capacity that is in use."""
    if node.pace is None:
        return []
    if node.pace.cpu_waiting > BUSY:
        # Writes stay pending while the process waits for a core, so the disk's figure would mislead.
        return [(node.pace.cpu_waiting, _slow_part(node, Cause.CPU))]
    cores = node.pace.cpu_cores
    cpu = cores / SERVER_CORES, f"the CPU of node {node.node} ({cores:.1f} cores)"
    return [(node.pace.disk_busy, _slow_part(node, Cause.SLOW_DISK)), cpu]


def _named(groups: Sequence[int]) -> str:
    return f"group{'s' * (len(groups) > 1)} {' '.join(map(str, groups))}"
