"""Gives the simulated servers their disks, links and CPUs, and impairs one of them.

A server's CPU time grows with the data that it stores. Under a quota it behaves as in a Linux cgroup: once it has used
its share of a period, its event loop stands until the next period, and its writes take longer.
"""

from __future__ import annotations

from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.disk import DiskLimits
from paramserver.consensus.simulation.node import SimulatedNode
from paramserver.consensus.simulation.schedule import MS
from paramserver.lab.simulation.impaired.scenario import (
    AMPLE_BYTES,
    MB,
    SECOND_US,
    TIME_SCALE,
    Impairment,
    Scenario,
    Space,
)

CPU_PERIOD_US = 100 * MS
IDLE_CORES = 0.002
"""The CPU time that a server uses without storing anything."""
LOOP_SHARE = 0.5
"""The event loop's share of a server's CPU time."""
FILL_US = 10 * MS
"""The interval at which another program takes the free space of a volume."""


def bytes_per_s(mb_per_s: float) -> int:
    """Convert a real rate to a simulated one."""
    return round(mb_per_s * MB * TIME_SCALE)


def disk_limits(scenario: Scenario, node: int) -> DiskLimits:
    """Return the limits of a node's healthy disk."""
    space_bytes = scenario.space_mb * MB
    return DiskLimits(
        bytes_per_s=bytes_per_s(scenario.disk_mb_per_s[node]),
        volume_bytes=space_bytes if scenario.space is Space.SMALL_VOLUME else AMPLE_BYTES,
        quota_bytes=space_bytes if scenario.space is Space.HIDDEN_QUOTA else AMPLE_BYTES,
    )


class Processor:
    """The CPU of one node."""

    def __init__(self, cluster: Cluster, host: SimulatedNode, core_bytes_per_s: int) -> None:
        self._scheduler = cluster.scheduler
        self._host = host
        self.core_bytes_per_s = core_bytes_per_s
        self.quota_cores = 1.0
        self._written_bytes = 0
        self._owed_us = 0.0
        """The work that the node has been given and has had no CPU time for."""
        self._period()

    def end_quota(self) -> None:
        """End the quota once the writes that it has slowed are complete, because their times are already fixed."""
        throttled = self.quota_cores < 1 and self._host.running
        if throttled and (wait_us := self._host.disk.wait_us()):
            self._scheduler.after(wait_us, self._lift_quota)
        else:
            self._lift_quota()

    def _lift_quota(self) -> None:
        self.quota_cores = 1.0

    def _period(self) -> None:
        host = self._host
        self._scheduler.after(CPU_PERIOD_US, self._period)
        written_bytes = max(0, host.filesystem.written_bytes - self._written_bytes)
        self._written_bytes = host.filesystem.written_bytes
        host.unstall()
        if not host.running:
            self._owed_us = 0
            return
        self._owed_us += written_bytes * 1_000_000 / self.core_bytes_per_s + IDLE_CORES * CPU_PERIOD_US
        used_us = min(self._owed_us, self.quota_cores * CPU_PERIOD_US)
        self._owed_us -= used_us
        host.cpu_running_ms += used_us * LOOP_SHARE / MS
        if self._owed_us and self.quota_cores < 1:
            host.cpu_waiting_ms += (CPU_PERIOD_US - used_us) / MS
            self._scheduler.after(round(used_us), host.stall)


class Machines:
    """The machines of all servers."""

    def __init__(self, cluster: Cluster, scenario: Scenario) -> None:
        self._cluster = cluster
        self._scenario = scenario
        self._victim = cluster.nodes[scenario.victim]
        self._processors = {
            node: Processor(cluster, host, bytes_per_s(scenario.core_mb_per_s[node]))
            for node, host in cluster.nodes.items()
        }
        for node, rate in scenario.link_mb_per_s.items():
            cluster.network.bandwidth.bytes_per_s[node] = bytes_per_s(rate)
        self.impaired = False

    def impair(self) -> None:
        scenario, victim = self._scenario, self._victim
        self.impaired = True
        # Healthy disks limit the job, so this is the rate at which the victim is `slowdown` times slower.
        slow_rate = bytes_per_s(min(scenario.disk_mb_per_s.values()) / scenario.slowdown)
        match scenario.impairment:
            case Impairment.SLOW_DISK:
                victim.limit_disk_rate(slow_rate)
            case Impairment.SLOW_LINK:
                self._cluster.network.bandwidth.bytes_per_s[victim.node] = slow_rate
            case Impairment.CPU_QUOTA:
                processor = self._processors[victim.node]
                processor.quota_cores = slow_rate / processor.core_bytes_per_s
                victim.limit_disk_rate(slow_rate)
            case Impairment.HUNG_DISK:
                victim.disk_lag_us = 1000 * SECOND_US
            case Impairment.FILLED_VOLUME:
                self._fill()
            case Impairment.DISK_QUOTA:
                victim.filesystem.quota_bytes = victim.filesystem.used_bytes()
            case Impairment.ONE_WAY_LOSS:
                self._cluster.network.cut(scenario.lost_links)
        if scenario.pauses_s is not None:
            self._pause(*scenario.pauses_s)

    def repair(self) -> None:
        """End the impairment. A write that has already hung ends only with its process."""
        if not self.impaired:
            return
        scenario, victim, self.impaired = self._scenario, self._victim, False
        healthy = disk_limits(scenario, victim.node)
        victim.limit_disk_rate(healthy.bytes_per_s)
        victim.disk_lag_us = victim.filesystem.other_bytes = 0
        victim.filesystem.quota_bytes = healthy.quota_bytes
        victim.resume()
        self._processors[victim.node].end_quota()
        self._cluster.network.bandwidth.bytes_per_s[victim.node] = bytes_per_s(scenario.link_mb_per_s[victim.node])
        self._cluster.network.heal(scenario.lost_links)

    def _fill(self) -> None:
        if self.impaired:
            filesystem = self._victim.filesystem
            filesystem.other_bytes += filesystem.free_bytes("/")
            self._cluster.scheduler.after(FILL_US, self._fill)

    def _pause(self, pause_s: float, between_s: float) -> None:
        if self.impaired:
            scheduler = self._cluster.scheduler
            self._victim.pause()
            scheduler.after(round(pause_s * SECOND_US), self._victim.resume)
            scheduler.after(round((pause_s + between_s) * SECOND_US), lambda: self._pause(pause_s, between_s))
