"""Samples and summarizes the servers' memory, file descriptors, leaders and event loop lag."""

from __future__ import annotations

import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from paramserver.admin import status
from paramserver.lab.cluster import Cluster
from paramserver.lab.usage import cpu_s, descriptors, resident_bytes

ASK_TIMEOUT_S = 5.0
GAUGES = ("loop_lag_ms_p50_1m", "loop_lag_ms_p99_1m", "loop_lag_ms_max_1m", "sums_bytes_most", "replies_bytes_most")
GAUGES += ("pulls_bytes_most", "memory_bytes_bound", "push_streams", "pulls", "calls", "connections", "retry_after_ms")


@dataclass(frozen=True, slots=True)
class Sample:
    """The state of all servers at time `t`. `gauges` and `leading` cover only the servers that responded."""

    t: float
    resident: Mapping[int, int]
    descriptors: Mapping[int, int]
    gauges: Mapping[int, Mapping[str, float]]
    leading: Mapping[int, tuple[int, int]]
    """The term and the leader of each group."""


@dataclass(slots=True)
class Watch:
    cluster: Cluster
    samples: list[Sample] = field(default_factory=list)

    def sample(self) -> Sample:
        responses = self.cluster.statuses(timeout_s=ASK_TIMEOUT_S)
        reached = status.reached(responses)
        pids = {node: server.pid for node, server in self.cluster.servers.items()}
        taken = Sample(
            time.monotonic(),
            {node: resident_bytes(pid) for node, pid in pids.items()},
            {node: descriptors(pid) for node, pid in pids.items()},
            {node.node: {name: node.gauges[name] for name in GAUGES} for node in reached},
            {
                group.group: (group.term, node.node)
                for node in reached
                for group in node.groups
                if group.leads
            },
        )  # fmt: skip
        self.samples.append(taken)
        return taken

    def cpu_s(self) -> float:
        return cpu_s(server.pid for server in self.cluster.servers.values())

    def report(self, begun_s: float) -> dict[str, Any]:
        """Summarize the samples taken since `begun_s`."""
        samples = [sample for sample in self.samples if sample.t >= begun_s]
        second_half = samples[len(samples) // 2 :]
        nodes = sorted(self.cluster.servers)
        return {
            "memory": {
                str(node): {
                    "mb_begin": _mb(samples[0].resident[node]),
                    "mb_end": _mb(samples[-1].resident[node]),
                    "mb_max": _mb(max(sample.resident[node] for sample in samples)),
                    "mb_bound": _mb(min(_gauge_values(samples, node, "memory_bytes_bound"), default=0)),
                    "mb_per_minute": round(slope([(one.t / 60, one.resident[node] / 1e6) for one in second_half]), 2),
                }
                for node in nodes
            },
            "descriptors": {
                str(node): {
                    "begin": samples[0].descriptors[node],
                    "end": samples[-1].descriptors[node],
                    "max": max(sample.descriptors[node] for sample in samples),
                    "per_minute": round(slope([(one.t / 60, one.descriptors[node]) for one in second_half]), 2),
                }
                for node in nodes
            },
            "loop_lag_ms": {
                str(node): {
                    which: max(_gauge_values(samples, node, f"loop_lag_ms_{which}_1m"), default=None)
                    for which in ("p50", "p99", "max")
                }
                for node in nodes
            },
            "most": {
                str(node): {
                    name: max(_gauge_values(samples, node, name), default=None)
                    for name in GAUGES
                    if not name.startswith(("loop_lag", "memory"))
                }
                for node in nodes
            },
            "leader_changes": changes([sample.leading for sample in samples]),
            "answers": sum(len(sample.gauges) for sample in samples),
            "questions": len(samples) * len(nodes),
        }


def changes(leading: Sequence[Mapping[int, tuple[int, int]]]) -> int:
    """Count how often a group's term or leader changed between samples."""
    known: dict[int, tuple[int, int]] = {}
    count = 0
    for seen in leading:
        for group, leader in seen.items():
            if known.get(group, leader) != leader:
                count += 1
            known[group] = leader
    return count


def slope(points: Sequence[tuple[float, float]]) -> float:
    """Return the slope of the least-squares line through the points, or 0 if there are fewer than two."""
    if len({x for x, _ in points}) < 2:
        return 0.0
    return statistics.linear_regression([x for x, _ in points], [y for _, y in points]).slope


def _gauge_values(samples: Sequence[Sample], node: int, name: str) -> list[float]:
    return [sample.gauges[node][name] for sample in samples if node in sample.gauges]


def _mb(count: float) -> float:
    return round(count / 1e6, 1)
