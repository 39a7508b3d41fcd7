"""Estimates the servers that a model needs (docs/operate/sizing.md). It contacts no cluster."""

from __future__ import annotations

import math
from bisect import bisect_left
from typing import NamedTuple

from paramserver.admin.request_rates import rates
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.runtime.policies.disk_budget import log_bytes_max, volume_bytes_min
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import BLOCK_BYTES_MAX
from paramserver.server import defaults
from paramserver.server.catalogue.bootstrap import GROWTH_SERVERS, NODES_MAX, REPLICAS_MIN, groups_for
from paramserver.server.catalogue.models.footprint import PROCESS_BYTES, WORKING_COPIES
from paramserver.server.catalogue.models.table_groups import parts_for

MIB = 1 << 20
SLACK = 1.25
"""A factor for the allocator's overhead, and for snapshots that are being written."""
LOG_BYTES = 52 * MIB
"""The size of the recent log entries that one replica keeps in memory."""
HEADERS = 1.07
AMPLE_BYTES = 1 << 60


class Cost(NamedTuple):
    """What a server spends on one kind of data, from the time for which it held the GIL on a 2 GHz Xeon."""

    bytes_per_s: float
    """The most that one process receives from workers and leaders, because Python runs one thread at a time."""
    cores: float
    """The cores that the process uses at that rate."""


DENSE, ROWS = Cost(8e9 / 8, 2.8), Cost(2e9 / 8, 2.2)


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A model and its workers.

    `slots` is the number of optimizer values per parameter. `keys` is the number of distinct keys that one rank uses in
    each table per step. The servers of one machine share its link, its disk and its cores.
    """

    parameters: int = 0
    slots: int = 2
    tables: tuple[TableSpec, ...] = ()
    ranks: int = 1
    keys: int = 4096
    link_bytes_per_s: float = 25e9 / 8
    disk_bytes_per_s: float = 125e6
    cores: float = math.inf
    servers_per_machine: int = 1
    replicas: int = REPLICAS_MIN

    def pushed_bytes(self, ranks: int = 1) -> int:
        """Return the size of the summed gradients of `ranks` ranks, assuming that they use different keys."""
        rows = sum(min(ranks * self.keys, table.max_rows) * (8 + 4 * table.dim) for table in self.tables)
        return 4 * self.parameters + rows


@dataclass(frozen=True, slots=True, kw_only=True)
class Estimate:
    """The resources that a cluster needs.

    Memory, disk and streams refer to the busiest server. Memory and disk cover a recovery, which accounts for
    `recovery_memory_bytes` of the memory. `step_seconds` omits the workers' computation and all latencies.
    """

    servers: int
    replicas: int
    groups: int
    memory_bytes: int
    disk_bytes: int
    streams: int
    step_bytes: int
    step_seconds: float
    limited_by: str
    recovery_memory_bytes: int
    disk_bytes_min: int
    """The smallest volume that works. Below `disk_bytes`, a server takes more snapshots and therefore writes more."""
    written_bytes_per_step: int
    written_bytes_per_day: int
    """The bytes that one disk writes if steps take `step_seconds`, but at least a millisecond."""
    cpu_seconds: float
    """The CPU time of one server per step."""
    cores: float
    """The cores that one server can keep busy."""
    machines: int
    advised_servers_per_machine: int
    """How many servers a machine needs to make use of its link, disk and cores."""
    lookups_per_s: int
    """The lookups of `keys` keys per table that the cluster serves to many readers."""
    async_updates_per_s: float
    """The lookups and pushes that the cluster serves to many asynchronous workers."""


def _groups_used(workload: Workload, servers: int, groups: int, *, asynchronous: bool) -> int:
    if not workload.tables:
        return groups
    usable, blocks = min(groups, servers), math.ceil(4 * workload.parameters / BLOCK_BYTES_MAX)
    return parts_for(
        usable,
        workload.tables,
        replicas=workload.replicas,
        ranks=workload.ranks,
        asynchronous=asynchronous,
        dense_blocks=blocks,
    )


def estimate(workload: Workload, servers: int, groups: int = 0) -> Estimate:
    """Estimate a balanced cluster. If `groups` is 0, use the number of groups that the Helm chart would create."""
    groups = groups or groups_for(servers, GROWTH_SERVERS)
    used = _groups_used(workload, servers, groups, asynchronous=False)
    replicas, sharing = min(workload.replicas, servers), min(workload.servers_per_machine, servers)
    hosted, led = math.ceil(used * replicas / servers), math.ceil(used / servers)
    # Each rank has a stream to the leader of each group. After a server fails, the server that takes over its groups
    # may lead twice as many groups as usual.
    streams = workload.ranks * min(hosted, 2 * led)
    weights = 4 * workload.parameters * hosted // used
    rows = sum(
        table.memory_bytes(range(min(table.buckets, hosted * math.ceil(table.buckets / used))))
        for table in workload.tables
    )
    pushed, logged = workload.pushed_bytes() / used, workload.pushed_bytes(workload.ranks) / used
    # Dense gradients are summed as they arrive, and their incomplete sums take at most `WINDOW_BYTES`. Rows of
    # embedding tables take more memory, because a leader keeps the rows of all ranks until the last rank has pushed.
    pushed_dense = 4 * workload.parameters / used
    sums = min(defaults.WINDOW_BYTES, streams * pushed_dense) + streams * (pushed - pushed_dense)
    in_streams = streams * min(pushed, 2 * BLOCK_BYTES_MAX)
    state = weights * (WORKING_COPIES + workload.slots) + rows
    log = hosted * min(LOG_BYTES, 8 * state / hosted + 4 * logged)
    stored = weights * (2 + workload.slots) + rows
    recovery = RuntimeOptions().recovery_bytes([stored // hosted] * hosted)
    log_files, smallest_volume = log_bytes_max(stored, AMPLE_BYTES), volume_bytes_min(stored)
    volume = bisect_left(range(AMPLE_BYTES), log_files, smallest_volume, key=lambda size: log_bytes_max(stored, size))
    written = hosted * logged * (1 + stored / log_files)

    exchanged = led * workload.ranks * pushed
    received = exchanged + (hosted - led) * logged
    received_dense = (led * workload.ranks + hosted - led) * pushed_dense
    dense_s, rows_s = received_dense / DENSE.bytes_per_s, (received - received_dense) / ROWS.bytes_per_s
    process_s, cpu_s = dense_s + rows_s, dense_s * DENSE.cores + rows_s * ROWS.cores
    link_s = sharing * HEADERS * (exchanged + led * (replicas - 1) * logged) / workload.link_bytes_per_s
    disk_s, cores_s = sharing * written / workload.disk_bytes_per_s, sharing * cpu_s / workload.cores
    seconds = {
        "the workers' links": HEADERS * workload.pushed_bytes() / workload.link_bytes_per_s,
        "the servers' links": link_s,
        "the servers' CPUs": max(process_s, cores_s),
        "the servers' disks": disk_s,
    }
    limit = max(seconds, key=seconds.__getitem__)
    # More servers on the same machines shorten only the time of each process.
    others_s = max(seconds["the workers' links"], link_s, disk_s, cores_s)
    machines = math.ceil(servers / sharing)
    useful = min(round(sharing * process_s / others_s) if others_s else 0, NODES_MAX // machines)
    parts = _groups_used(workload, servers, groups, asynchronous=True)
    by_cpu = rates(
        parameters=workload.parameters,
        tables=workload.tables,
        keys=workload.keys,
        servers=servers,
        replicas=replicas,
        groups=used,
        asynchronous_groups=parts,
        cores=machines * workload.cores,
    )
    # Without sums, every push is logged. A link carries it to the followers, and carries a response of the same size.
    part_bytes = workload.pushed_bytes() / parts
    push_link_s = sharing * HEADERS * math.ceil(parts / servers) * replicas * part_bytes / workload.link_bytes_per_s
    push_disk_s = (
        sharing
        * math.ceil(parts * replicas / servers)
        * part_bytes
        * (1 + stored / log_files)
        / workload.disk_bytes_per_s
    )
    links = min(machines, used * replicas)
    lookup_link_s = HEADERS * (workload.pushed_bytes() - 4 * workload.parameters) / links / workload.link_bytes_per_s
    return Estimate(
        servers=servers,
        replicas=replicas,
        groups=groups,
        memory_bytes=round(PROCESS_BYTES + SLACK * state + recovery + log + sums + in_streams),
        disk_bytes=volume,
        streams=streams,
        step_bytes=2 * workload.ranks * workload.pushed_bytes(),
        step_seconds=seconds[limit],
        limited_by=limit,
        recovery_memory_bytes=recovery,
        disk_bytes_min=smallest_volume,
        written_bytes_per_step=round(written),
        written_bytes_per_day=round(sharing * written * 86_400 / max(seconds[limit], 0.001)),
        cpu_seconds=cpu_s,
        cores=round(cpu_s / process_s, 1) if process_s else 0.0,
        machines=machines,
        advised_servers_per_machine=max(sharing, useful),
        lookups_per_s=round(min(by_cpu.lookups_per_s, 1 / lookup_link_s) if lookup_link_s else 0),
        async_updates_per_s=min(by_cpu.updates_per_s, 1 / max(push_link_s, push_disk_s, 1e-9)),
    )


def smallest(workload: Workload, memory_bytes: float, step_seconds: float = math.inf, groups: int = 0) -> Estimate:
    """Return the smallest cluster that stays within `memory_bytes`, `step_seconds` and the default stream limit.

    It has at least one machine per replica. If no cluster does, return the largest possible one.
    """
    streams_max = defaults.STREAMS_MAX * defaults.IDENTITY_PERCENT // 100
    sharing = workload.servers_per_machine
    for servers in range(min(workload.replicas * sharing, NODES_MAX), NODES_MAX + 1, sharing):
        found = estimate(workload, servers, groups)
        if found.memory_bytes <= memory_bytes and found.step_seconds <= step_seconds and found.streams <= streams_max:
            break
    return found
