"""Defines a chaos plan: the cluster, the workloads and the faults to inject. `plan_file` parses plan files."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

VERSION = 1
Range = tuple[float, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """One kind of fault in a plan. `ranges` overrides the default ranges of its random parameters."""

    kind: str
    repetitions: int = 1
    ranges: Mapping[str, Range] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultPlan:
    """The settings of a chaos run. A run consists of stages, each of which has its own cluster.

    Attributes:
        nodes: The number of servers.
        replicas: The number of replicas of each group. It is 1 only in the unreplicated runs of a comparison.
        margin: The number of steps required before and after each fault. The large model needs only one.
        baseline_s: How long the workloads run at the start of each stage, before the first fault.
        digits_ranks: The number of workers that train the digits model.
        links: True puts proxies between the servers in every stage. By default, only network faults use them.
        model_mb: The size of the dense weights of an additional model, which trains without a pause (see `large`).
        table_mb: The size of that model's embedding table.
        async_workers: The number of asynchronous workers on an additional table (see `asynchronous`).
        readers: The number of readers of that table, whose calls time out after `readers_timeout_ms` (see `readers`).
        groups: The number of data groups, or 0 for the servers' default.
        disk_mb_per_s: The write rate of each server's disk, or 0 for no limit. Further servers get the last rate.
        disk_mb: The capacity of each server's disk, or 0 for no limit.

    The `*_pace_ms` fields give each workload's pause between two operations.
    """

    name: str = "plan"
    nodes: int = 3
    replicas: int = 3
    margin: int = 10
    rest_s: Range = (0.6, 1.2)
    baseline_s: float = 3.0
    digits_ranks: int = 2
    digits_pace_ms: float = 0.0
    counting_pace_ms: float = 100.0
    reads_pace_ms: float = 100.0
    node_reads_pace_ms: float = 250.0
    links: bool | None = None
    hang_s: float = 15.0
    """The run reports a hang if a worker completes no step for this long although a majority of servers is healthy."""
    together: bool = False
    """Whether all kinds of faults run on one cluster. Otherwise, kinds with different requirements get separate stages.
    """
    model_mb: int = 0
    table_mb: int = 0
    async_workers: int = 0
    readers: int = 0
    readers_timeout_ms: float = 100.0
    readers_pace_ms: float = 50.0
    groups: int = 0
    disk_mb_per_s: tuple[float, ...] = ()
    disk_mb: int = 0
    faults: tuple[Entry, ...] = ()

    @property
    def large(self) -> bool:
        return bool(self.model_mb or self.table_mb)

    @property
    def asynchronous_ranks(self) -> int:
        """`async_workers`, but at least one if readers or a change need their table."""
        needs_table = self.readers or any(one.kind == "change_model" for one in self.faults)
        return self.async_workers or (1 if needs_table else 0)

    @property
    def limits_disks(self) -> bool:
        return any((*self.disk_mb_per_s, self.disk_mb))

    @property
    def extra_s(self) -> float:
        """The extension of `hang_s` and other time limits, in which the slowest disk writes the large model's state 20
        times. No disk is assumed to exceed 125 MB/s.
        """
        return 20 * (3 * self.model_mb + self.table_mb) / min([125.0, *filter(None, self.disk_mb_per_s)])

    def as_file(self) -> dict[str, Any]:
        """Return the plan in the structure of a plan file."""
        plain = {name: list(value) if isinstance(value, tuple) else value for name, value in asdict(self).items()}
        plain["faults"] = [
            {"kind": one.kind, "repetitions": one.repetitions, **{key: list(own) for key, own in one.ranges.items()}}
            for one in self.faults
        ]
        return {"version": VERSION, **{name: value for name, value in plain.items() if value is not None}}
