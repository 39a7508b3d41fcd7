"""Implements `paramserver status`, which shows the jobs, the health, the models and runs, and the nodes and groups.

A node that does not respond is listed as unreachable. The command fails only if no node responds.
"""

from __future__ import annotations

import itertools
import json
import shutil
import sys
from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from paramserver.cli import codes, flags, load, reads
from paramserver.cli.cluster import health
from paramserver.cli.cluster.groups import marks, stops, unanswered, underway
from paramserver.cli.flags import Flag
from paramserver.cli.models import runs, table_usage, training
from paramserver.cli.text import SENTENCE_MAX, escape, table, terminal_width, wrapped

if TYPE_CHECKING:
    from paramserver.admin.requests import ClusterView, NodeView
    from paramserver.admin.status import (
        Answer,
        GroupReport,
        NodeReport,
        RankReport,
        UnreachableNode,
    )
    from paramserver.server.observe.health import ClusterHealth

DESCRIPTION = "Show each job's progress and bottleneck, and then the cluster's health, models, reads and nodes."
EPILOG = "example:\n  paramserver status --servers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103\n"
FLAGS = (
    flags.SERVERS,
    Flag("--all", "print all jobs and columns, and the groups, replicas and load, which a pipe or file always gets"),
    Flag("--blocks", "also print the version and digest of every block on every replica"),
    Flag("--json", "print one JSON object"),
    Flag("--timeout", "how long to wait for each node", flags.number(0.05, 600), 2.0, "SECONDS"),
)
ROLES_SHOWN = ("voter", "learner", "incoming", "outgoing")
MODEL_HEAD = ("id", "generation", "state", "parameters", "view", "ranks", "group:blocks", "version", "digests")
NODE_HEAD = ("node", "address", "state", "incarnation", "version", "kernels")
DETAILS = ("id", "generation", "view", "group:blocks", "digests", "incarnation", "kernels")
"""The columns that only --all prints."""
JOBS_SHOWN = 5
DIGEST_SHOWN = 12
"""The number of characters of a digest that tables show. --json prints the complete digest."""


def run(values: flags.Values, problems: list[str]) -> int:
    flags.raise_problems(problems, "status")
    from paramserver.admin import status
    from paramserver.v1.paramserver_pb2 import JobsRequest

    jobs = JobsRequest(ranks=training.RANKS_SHOWN)
    answers, view = health.poll_nodes(values["servers"], values["timeout"], blocks=True, jobs=jobs)
    leader = status.leader_of(answers, health.CATALOGUE_GROUP)
    # A run is a published model, whose versions are models named NAME@NUMBER.
    names = {one.name.rpartition("@")[0] for node in status.reached(answers) for one in node.models} - {""}
    stored = runs.summaries(values["servers"], sorted(names), values["timeout"]) if names and leader else []
    if values["json"]:
        print(json.dumps(as_json(answers, view) | {"runs": stored}))
    elif status.reached(answers):
        width = terminal_width()
        details = values["all"] or values["blocks"]
        brief = sys.stdout.isatty() and not details
        shown = lines(
            answers, blocks=values["blocks"], view=view, width=width, stored=stored, brief=brief, details=details
        )
        if sys.stdout.isatty():  # in a pipe or file, keep each message on one line for grep
            shown = _wrapped(shown, width)
            if len(shown) >= shutil.get_terminal_size().lines:  # Repeat the summary, which has scrolled away.
                shown += ["", *_wrapped(_summary(answers, view, JOBS_SHOWN), width)]
        print("\n".join(shown))
    if not status.reached(answers):
        raise unanswered(answers)
    return codes.OK


def _wrapped(shown: Sequence[str], width: int) -> list[str]:
    return [part for line in shown for part in wrapped(line, width)]


def as_json(answers: Sequence[Answer], view: ClusterView | None = None) -> dict[str, Any]:
    """Return the object that --json prints. It has these keys:

    - `jobs`: the progress, scalars, step times, bottleneck and worst ranks of each job.
    - `health`: the level with its problems, the lag of each node, and what limits training.
    - `placement`: the nodes, group members and replica moves that the metadata group's leader reports, or null if that
      group has no leader.
    - `nodes`: the status of each node that responded.
    - `unreachable`: the other nodes, each with the reason.
    - `leaders`: the leader's node for each group.
    - `stopped`: the groups in which fewer than a majority of the voters can vote.
    - `load`: the data sizes and traffic of each group and node.
    - `tables`: the rows, memory and counters of each embedding table.
    - `reads`: the rate, latency and staleness of the recent lookups and pulls.
    """
    from paramserver.admin import status
    from paramserver.admin.health import assess
    from paramserver.admin.stopped_groups import stopped
    from paramserver.server.observe.job_json import job_json
    from paramserver.server.observe.jobs import jobs_of

    return {
        "jobs": [job_json(job) for job in jobs_of(status.reached(answers))],
        "health": asdict(assess(answers, view)),
        "placement": asdict(view) if view is not None else None,
        "nodes": [_node_json(node) for node in status.reached(answers)],
        "unreachable": [
            {"address": one.address, "cause": one.cause, "node": one.node}
            for one in answers
            if isinstance(one, status.UnreachableNode)
        ],
        "leaders": {str(group): node for group, node in status.leaders(answers).items()},
        "stopped": [asdict(one) for one in stopped(answers)],
        "load": load.as_json(answers),
        "tables": [asdict(one) for one in table_usage.usage(answers)],
        "reads": [asdict(one) for one in reads.recent(answers)],
    }


def _node_json(node: NodeReport) -> dict[str, Any]:
    """Return a node's status without the reports from which the key `jobs` is built."""
    return {key: value for key, value in asdict(node).items() if key not in ("jobs", "awaited")}


def lines(
    answers: Sequence[Answer],
    *,
    blocks: bool = False,
    view: ClusterView | None = None,
    width: int | None = None,
    stored: Sequence[dict[str, Any]] = (),
    brief: bool = False,
    details: bool = True,
) -> list[str]:
    """Format the status and the `stored` runs. Tables are at most `width` columns wide; messages are not wrapped.

    `brief` omits the groups, replicas and load. Without `details`, only the first jobs and main columns appear.
    """
    from paramserver.admin import status
    from paramserver.admin.health import assess

    nodes = status.reached(answers)
    models, run_names = _models(nodes), {escape(one["name"]) for one in stored}
    internal = [row for row in models if "@" in row[0] or row[0] in run_names]
    own = [row for row in models if "@" not in row[0] and row[0] not in run_names]
    hidden = () if details else DETAILS
    out = _summary(answers, view, None if details else JOBS_SHOWN)
    if own or not stored:
        out += ["", *(_table(("model", *MODEL_HEAD), own, hidden, width) if own else ["no models yet"])]
    out += runs.overview(stored, width)
    out += table_usage.lines(table_usage.usage(answers), width)
    out += reads.lines(answers, width)
    out += ["", f"cluster {escape(nodes[0].cluster)}" if nodes else "cluster unknown"]
    out += [f"protocol {escape(one)}" for one in sorted({node.protocol for node in nodes})] + [""]
    out += _table(NODE_HEAD, [*(_node(answer, view) for answer in answers), *_unlisted(answers, view)], hidden, width)
    out += _paces(nodes, assess(answers, view), width)
    if brief:
        return [*out, "", *(underway(view) if view else ()), "paramserver status --all shows groups, replicas and load"]
    out += _loads(nodes, width)
    leaders = status.leaders(answers)
    out += _members(nodes, leaders, view, width)
    head = ("group", "node", "role", "term", "commit", "applied", "last", "snapshot", "state", "note")
    rows = [
        _group(node, group)
        for node in nodes
        for group in node.groups
    ]  # fmt: skip
    out += ["", *table(head, sorted(rows, key=lambda row: (int(row[0]), int(row[1]))), width, keys=2)]
    out += load.lines(answers, width)
    if internal:
        out += ["", *_table(("internal model", *MODEL_HEAD), internal, hidden, width)]
    return out + _blocks(nodes, width) if blocks else out


def _summary(answers: Sequence[Answer], view: ClusterView | None, jobs_max: int | None) -> list[str]:
    """Format the jobs, and then the cluster's health with its problems."""
    from paramserver.admin import status
    from paramserver.admin.health import assess
    from paramserver.server.observe.jobs import jobs_of

    jobs = [job for job in jobs_of(status.reached(answers)) if training.has_trained(job)]
    out = [line for job in jobs[:jobs_max] for line in training.headline(job)]
    if jobs_max is not None and len(jobs) > jobs_max:
        out.append(f"and {len(jobs) - jobs_max} more; --all lists every job")
    if jobs:
        out.append("")
    cluster_health = assess(answers, view)
    out += [f"health {cluster_health.level}: {cluster_health.summary}", *stops(answers)]
    out += [f"! {escape(one, SENTENCE_MAX)}" for one in cluster_health.problems]
    out += [cluster_health.redundancy] if cluster_health.redundancy else []
    if cluster_health.bottleneck and not training.explains_steps(jobs):
        out.append(cluster_health.bottleneck)
    return out


def _table(head: Sequence[str], rows: Sequence[Sequence[str]], hidden: Sequence[str], width: int | None) -> list[str]:
    """Format a table without the `hidden` columns."""
    kept = [at for at, name in enumerate(head) if name not in hidden]
    return table([head[at] for at in kept], [[row[at] for at in kept] for row in rows], width)


def _paces(nodes: Sequence[NodeReport], cluster_health: ClusterHealth, width: int | None) -> list[str]:
    """Format each node's verdict, how far it is behind its leaders, and how busy its disk and CPU are."""
    lags = {node: "unknown" if lag is None else f"{lag:.1f} s" for node, lag in cluster_health.lag_seconds.items()}
    rows = [
        (str(node.node), lags[node.node], f"{pace.disk_busy:.0%}", f"{pace.cpu_cores:.1f}", escape(pace.summary))
        for node in nodes
        if (pace := node.pace)
    ]
    return ["", *table(("node", "behind", "disk busy", "CPU cores", "verdict"), rows, width)] if rows else []


def _loads(nodes: Sequence[NodeReport], width: int | None) -> list[str]:
    """Format each node's event loop lag over the last minute, its open requests, and its memory use and limit."""
    head = ("node", "lag ms p50", "p99", "max", "push streams", "pulls", "calls", "memory", "limit")
    rows = [
        (
            str(node.node),
            *(f"{node.gauges[f'loop_lag_ms_{which}_1m']:.1f}" for which in ("p50", "p99", "max")),
            *(f"{node.gauges[what]:.0f}" for what in ("push_streams", "pulls", "calls")),
            *(load.size(int(node.gauges[what])) for what in ("memory_bytes", "memory_bytes_bound")),
        )
        for node in nodes
        if {"loop_lag_ms_p99_1m", "memory_bytes_bound"} <= node.gauges.keys()
    ]
    return ["", *table(head, rows, width)] if rows else []


def _members(
    nodes: Sequence[NodeReport], leaders: dict[int, int], view: ClusterView | None, width: int | None
) -> list[str]:
    """Format each group's members, as reported by its most up-to-date replica, and the replica moves in progress."""
    rows = []
    for group in sorted({state.group for node in nodes for state in node.groups if state.members}):
        known = [state for node in nodes for state in node.groups if state.group == group and state.members]
        best = max(known, key=lambda state: (state.leads, state.term, state.configuration_index))
        by_role = {role: [one.node for one in best.members if one.role == role] for role in ROLES_SHOWN}
        joint = [f"node {node} joining" for node in by_role["incoming"]]
        joint += [f"node {node} leaving" for node in by_role["outgoing"]]
        rows.append((str(group), str(leaders.get(group) or "none"), _listed(by_role["voter"]),
                     _listed(by_role["learner"]), ", ".join(joint) or ("yes" if best.joint else "-")))  # fmt: skip
    out = ["", *table(("group", "leader", "voters", "learners", "joint"), rows, width)] if rows else []
    if view is None:
        return [*out, "group 0 has no reachable leader, so pending moves are unknown"]
    return out + underway(view)


def _listed(nodes: Sequence[int]) -> str:
    return " ".join(map(str, nodes)) or "-"


def _unlisted(answers: Sequence[Answer], view: ClusterView | None) -> list[tuple[str, ...]]:
    """Return table rows for the nodes that were not queried, because they are removed or another has their address."""
    listed = {record.node for answer in answers if (record := _record(answer, view)) is not None}
    nodes = [node for node in view.nodes if node.node not in listed] if view is not None else []
    silent = "UNREACHABLE (another node has its address)"
    return [
        (str(node.node), escape(node.address), "removed" if node.state == "removed" else silent, "", "", "")
        for node in nodes
    ]


def _record(answer: Answer, view: ClusterView | None) -> NodeView | None:
    """Return the record of the node. Several records may share an address, so the number decides if it is known."""
    if view is None:
        return None
    at_address = sorted((one for one in view.nodes if one.address == answer.address), key=lambda one: -one.replicas)
    return view.node(answer.node) if answer.node else next(iter(at_address), None)


def _node(answer: NodeReport | UnreachableNode, view: ClusterView | None = None) -> tuple[str, ...]:
    from paramserver.admin import status

    known = _record(answer, view)
    if isinstance(answer, status.UnreachableNode):
        number = answer.node or (known.node if known is not None else 0)
        cause = f"UNREACHABLE ({escape(answer.cause)})"
        if known is not None and known.state != "active":
            cause = "removed" if known.state == "removed" else f"{escape(known.state)}, {cause}"
        return (str(number or "?"), escape(answer.address), cause, "", "", "")
    damaged = sum(1 for group in answer.groups if group.problem)
    state = {"serving": "up", "waiting": "WAITING to be admitted", "removed": "REMOVED"}.get(
        answer.state, escape(answer.state)
    )
    if damaged:
        state += f", {damaged} unhealthy replica{'s' if damaged > 1 else ''}"
    if answer.disk_problem:
        state += f", DISK {answer.disk_problem.upper()}"
    if known is not None and known.node_uuid == answer.node_uuid and known.state in ("draining", "no leaders"):
        state += f", {escape(known.state)}"
    build = escape(answer.version), escape(answer.kernels)
    return (str(answer.node), escape(answer.address), state, str(answer.incarnation), *build)


def _group(node: NodeReport, group: GroupReport) -> tuple[str, ...]:
    return (
        str(group.group),
        str(node.node),
        escape(group.role) or "-",
        str(group.term),
        str(group.commit_index),
        str(group.applied_index),
        str(group.last_index),
        str(group.snapshot_index),
        load.size(group.state_bytes),
        marks(group),
    )


def _models(nodes: Sequence[NodeReport]) -> list[tuple[str, ...]]:
    from paramserver.server.observe.health import compare_digests

    # Every replica of the metadata group lists the models. Use the replica with the highest applied index.
    telling = [node for node in nodes if node.models]
    if not telling:
        return []

    def applied(node: NodeReport) -> int:
        group = node.group(0)
        return group.applied_index if group is not None else -1

    rows: list[tuple[str, ...]] = []
    for model in max(telling, key=applied).models:
        ranks = _ranks(model.ranks)
        shards = " ".join(f"{shard.group}:{shard.blocks}" for shard in model.shards)
        blocks = [
            block
            for node in nodes
            for group in node.groups
            for block in group.blocks
            if block.model == model.model
        ]  # fmt: skip
        versions = sorted({block.version for block in blocks})
        shown = "" if not versions else str(versions[-1]) if len(versions) == 1 else f"{versions[0]}..{versions[-1]}"
        row = (escape(model.name), str(model.model), str(model.generation), "open" if model.open else "uninitialized")
        rows.append((*row, str(model.parameters), str(model.view), ranks, shards, shown, compare_digests(blocks)))
    return rows


def _ranks(ranks: Sequence[RankReport]) -> str:
    """Summarize which ranks are held by a worker, for example as `0:held 1-7:free`."""
    out = []
    for held, some in itertools.groupby(ranks, key=lambda rank: rank.held):
        numbers = [rank.rank for rank in some]
        last = f"-{numbers[-1]}" if len(numbers) > 1 else ""
        out.append(f"{numbers[0]}{last}:{'held' if held else 'free'}")
    return " ".join(out)


def _blocks(nodes: Sequence[NodeReport], width: int | None) -> list[str]:
    rows = []
    for node in nodes:
        for group in node.groups:
            for block in group.blocks:
                key = (block.model, group.group, block.block, node.node)
                rows.append((key, str(block.version), escape(block.digest)[:DIGEST_SHOWN]))
    shown = [(*map(str, key), version, digest) for key, version, digest in sorted(rows)]
    return ["", *table(("model", "group", "block", "node", "version", "digest"), shown, width)]
