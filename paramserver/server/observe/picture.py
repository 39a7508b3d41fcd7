"""Merges the statuses of all nodes into the cluster overview (the "picture") that the monitoring page shows.

Other nodes are queried only on demand, and about once per second at most, regardless of the number of viewers. A node
that does not respond within ASK_TIMEOUT_S gets the state "silent".
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import asdict
from typing import Any

from paramserver.common.errors import Refusal
from paramserver.server.catalogue.state import NodeState
from paramserver.server.observe import read_summary
from paramserver.server.observe.health import judge
from paramserver.server.observe.history import INTERVAL_S, INTERVALS, add_commits
from paramserver.server.observe.job_json import job_json
from paramserver.server.observe.jobs import Job, jobs_of
from paramserver.server.observe.model_summary import summaries
from paramserver.server.observe.node_status import PaceReport, UnreachableNode, reached, read_node
from paramserver.server.peers.groups import Groups
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import read
from paramserver.wire.methods import Method

ASK_TIMEOUT_S = 1.0
FRESH_S = 0.9
"""How long an overview is cached."""
RANKS_SHOWN = 12
"""The most ranks of a job that the page lists."""
INCIDENTS_SHOWN = 50
SAME_S = 5.0
"""Events with the same text within this many seconds are shown as one event."""


class Picture:
    """Builds and caches the cluster overview. `status` returns this node's own status."""

    def __init__(
        self,
        groups: Groups,
        unary: UnaryClient,
        status: Callable[[pb.StatusRequest], Awaitable[pb.NodeStatus]],
        now_s: Callable[[], float],
    ) -> None:
        self._groups = groups
        self._unary = unary
        self._status = status
        self._now_s = now_s
        self._drawn: asyncio.Task[dict[str, Any]] | None = None
        self._drawn_s = 0.0

    async def now(self) -> dict[str, Any]:
        """Return the overview. All callers within FRESH_S share the same result."""
        if self._drawn is None or (self._drawn.done() and self._now_s() - self._drawn_s > FRESH_S):
            self._drawn = asyncio.create_task(self._draw(), name="picture")
            self._drawn_s = self._now_s()
        drawn = self._drawn
        await asyncio.wait([drawn])
        return drawn.result()

    async def _draw(self) -> dict[str, Any]:
        me = self._groups.node
        places = dict(sorted(self._groups.addresses.items()))
        found = await asyncio.gather(*(self._ask(node, address) for node, address in places.items()))
        answers = [one for one in found if one is not None]
        statuses = [
            UnreachableNode(address, f"node {me} cannot reach it", node) if answer is None else read_node(answer)
            for (node, address), answer in zip(places.items(), found, strict=True)
        ]
        reads = read_summary.summaries(report for node in reached(statuses) for report in node.reads)
        jobs = jobs_of(reached(statuses))
        return {
            "health": asdict(judge(statuses, self._groups.layout, self._groups.nodes or None)),
            "cluster": next((one.cluster.hex() for one in answers), ""),
            "node": me,
            "nodes": [
                self._node(node, address, answer) for (node, address), answer in zip(places.items(), found, strict=True)
            ],
            "groups": _groups([state for one in answers for state in one.groups], self._groups.layout),
            "jobs": [job_json(job) for job in jobs],
            "models": summaries(answers),
            "reads": [asdict(one) for one in reads],
            "interval_s": INTERVAL_S,
            "commits": _commits(answers),
            "alarms": [{"node": one.node, "text": text} for one in answers for text in one.alarms],
            "incidents": _incidents(answers, jobs),
        }

    async def _ask(self, node: int, address: str) -> pb.NodeStatus | None:
        request = pb.StatusRequest(brief=True, picture=True, jobs=pb.JobsRequest(ranks=RANKS_SHOWN, curves=True))
        if node == self._groups.node:
            return await self._status(request)
        try:
            answer = await self._unary.call(address, Method.STATUS.path, request, pb.NodeStatus, ASK_TIMEOUT_S)
        except Refusal:
            return None
        return answer if answer.node == node else None

    def _node(self, node: int, address: str, answer: pb.NodeStatus | None) -> dict[str, Any]:
        known = self._groups.nodes.get(node)
        placed = "" if known is None or known.state is NodeState.ACTIVE else known.state.name.lower().replace("_", " ")
        told: dict[str, Any] = {"node": node, "address": address, "state": placed}
        if answer is None:
            return {**told, "state": "silent"}
        if answer.HasField("pace"):
            told |= {"disk_busy": answer.pace.disk_busy, "cpu_cores": answer.pace.cpu_cores}
        if answer.pace.HasField("verdict"):
            told["verdict"] = read(PaceReport, answer.pace).summary
        return {
            **told,
            "state": placed if answer.state == "serving" else answer.state,
            "version": answer.version,
            "zone": answer.zone,
            "disk_full": answer.disk_full,
            "gauges": dict(answer.gauges),
            "groups": [
                {
                    "group": state.group,
                    "role": state.role,
                    "well": not (state.problem or state.distrusted or state.forgetful),
                }
                for state in answer.groups
            ],
        }


def _groups(states: Sequence[pb.GroupState], layout: Iterable[int]) -> list[dict[str, Any]]:
    """Describe each group as its newest leader reports it. `leader` is 0 if no active leader responded."""
    leaders: dict[int, pb.GroupState] = {}
    for state in states:
        if state.role == "leader" and state.serving:
            if state.group not in leaders or state.term > leaders[state.group].term:
                leaders[state.group] = state
    shown = []
    for group in sorted({*layout, *(state.group for state in states)}):
        leader = leaders.get(group)
        if leader is None:
            shown.append({"group": group, "leader": 0, "term": 0, "lag": {}})
            continue
        lag = {str(one.node): max(0, leader.last_index - one.match_index) for one in leader.members}
        shown.append({"group": group, "leader": leader.leader_node, "term": leader.term, "lag": lag})
    return shown


def _commits(answers: Iterable[pb.NodeStatus]) -> list[dict[str, float] | None]:
    """Return the commit latency over all leaders per interval, oldest first. An interval without commits is None."""
    intervals = [pb.CommitTimes() for _ in range(INTERVALS)]
    for answer in answers:
        for total, more in zip(intervals, answer.commits, strict=False):
            add_commits(total, more)
    return [
        {"mean_s": round(one.seconds / one.count, 6), "longest_s": round(one.longest_seconds, 6)} if one.count else None
        for one in intervals
    ]


def _incidents(answers: Iterable[pb.NodeStatus], jobs: Iterable[Job]) -> list[dict[str, Any]]:
    """Return the events of all nodes and jobs, newest first. An event that several nodes reported appears once."""
    events = [(one.ago_seconds, one.text) for answer in answers for one in answer.incidents]
    events += [(one.ago_s, f"{job.name}: {one.text}") for job in jobs for one in job.events]
    shown: list[dict[str, Any]] = []
    for ago_s, text in sorted(events, key=lambda event: event[0]):
        if not any(each["text"] == text and ago_s - each["ago_s"] < SAME_S for each in shown):
            shown.append({"ago_s": round(ago_s, 1), "text": text})
        if len(shown) == INCIDENTS_SHOWN:
            break
    return shown
