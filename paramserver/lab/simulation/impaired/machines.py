"""Gives the simulated servers their disks, links and CPUs, and impairs one of them.

A server's CPU time grows with the data that it stores. Under a quota it behaves as in a Linux cgroup: once it has used
its share of a period, its event loop stands until the next period, and its writes take longer.
"""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.disk import DiskLimits
from paramserver.consensus.simulation.host import SimulatedHost
from paramserver.consensus.simulation.network import Link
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
from paramserver.lab.simulation.line import Hosts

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

    def __init__(self, cluster: Hosts, host: SimulatedHost, core_bytes_per_s: int) -> None:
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


class Victim:
    """A machine that gets an `Impairment`. The seeds of `unattended` use this class too."""

    def __init__(self, cluster: Hosts, host: SimulatedHost, processor: Processor, healthy: DiskLimits) -> None:
        self._cluster = cluster
        self._host = host
        self._processor = processor
        self._healthy = healthy
        self._link_bytes_per_s = cluster.network.bandwidth.bytes_per_s.get(host.node)
        self._lost_links: Sequence[Link] = ()
        self.impaired = False

    def impair(
        self, impairment: Impairment, slow_rate: int, lost_links: Sequence[Link], pauses_s: tuple[float, float] | None
    ) -> None:
        """`slow_rate` is in bytes per second. `Scenario` describes the last two arguments."""
        host, self.impaired = self._host, True
        match impairment:
            case Impairment.SLOW_DISK:
                host.limit_disk_rate(slow_rate)
            case Impairment.SLOW_LINK:
                self._cluster.network.bandwidth.bytes_per_s[host.node] = slow_rate
            case Impairment.CPU_QUOTA:
                self._processor.quota_cores = slow_rate / self._processor.core_bytes_per_s
                host.limit_disk_rate(slow_rate)
            case Impairment.HUNG_DISK:
                host.disk_lag_us = 1000 * SECOND_US
            case Impairment.FILLED_VOLUME:
                self._fill()
            case Impairment.DISK_QUOTA:
                host.filesystem.quota_bytes = host.filesystem.used_bytes()
            case Impairment.ONE_WAY_LOSS:
                self._lost_links = lost_links
                self._cluster.network.cut(lost_links)
        if pauses_s is not None:
            self._pause(*pauses_s)

    def repair(self) -> None:
        """End the impairment. A write that has already hung ends only with its process."""
        if not self.impaired:
            return
        host, rates, self.impaired = self._host, self._cluster.network.bandwidth.bytes_per_s, False
        host.limit_disk_rate(self._healthy.bytes_per_s)
        host.disk_lag_us = host.filesystem.other_bytes = 0
        host.filesystem.quota_bytes = self._healthy.quota_bytes
        host.resume()
        self._processor.end_quota()
        if self._link_bytes_per_s is None:
            rates.pop(host.node, None)
        else:
            rates[host.node] = self._link_bytes_per_s
        self._cluster.network.heal(self._lost_links)

    def _fill(self) -> None:
        if self.impaired:
            filesystem = self._host.filesystem
            filesystem.other_bytes += filesystem.free_bytes("/")
            self._cluster.scheduler.after(FILL_US, self._fill)

    def _pause(self, pause_s: float, between_s: float) -> None:
        if self.impaired:
            scheduler = self._cluster.scheduler
            self._host.pause()
            scheduler.after(round(pause_s * SECOND_US), self._host.resume)
            scheduler.after(round((pause_s + between_s) * SECOND_US), lambda: self._pause(pause_s, between_s))


class Machines:
    """The machines of all servers."""

    def __init__(self, cluster: Cluster, scenario: Scenario) -> None:
        self._scenario = scenario
        processors = {
            node: Processor(cluster, host, bytes_per_s(scenario.core_mb_per_s[node]))
            for node, host in cluster.nodes.items()
        }
        for node, rate in scenario.link_mb_per_s.items():
            cluster.network.bandwidth.bytes_per_s[node] = bytes_per_s(rate)
        node = scenario.victim
        self._victim = Victim(cluster, cluster.nodes[node], processors[node], disk_limits(scenario, node))

    @property
    def impaired(self) -> bool:
        return self._victim.impaired

    def impair(self) -> None:
        scenario = self._scenario
        # Healthy disks limit the job, so this is the rate at which the victim is `slowdown` times slower.
        slow_rate = bytes_per_s(min(scenario.disk_mb_per_s.values()) / scenario.slowdown)
        self._victim.impair(scenario.impairment, slow_rate, scenario.lost_links, scenario.pauses_s)

    def repair(self) -> None:
        self._victim.repair()
