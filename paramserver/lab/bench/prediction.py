"""Calculates the rate that `paramserver plan` predicts for a load on a running cluster."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from paramserver.admin import sizing
from paramserver.admin.status import NodeReport
from paramserver.lab.bench import workloads
from paramserver.lab.bench.load import DENSE, LOOKUPS, Load


class Setup(NamedTuple):
    """The cluster and its machines. Each field has the name and the meaning of a flag of `plan`."""

    nodes: int
    groups: int
    servers_per_machine: int
    link_gbit: float
    disk_mb_per_s: float
    cores: float | None


def setup_of(nodes: Sequence[NodeReport], link_gbit: float, disk_mb_per_s: float, cores: float | None) -> Setup:
    """Combine the servers' status with the hardware, which the servers do not report."""
    data_groups = {one.group for node in nodes for one in node.groups if one.group}
    machines = Counter(node.machine or node.address for node in nodes)
    return Setup(len(nodes), len(data_groups), max(machines.values()), link_gbit, disk_mb_per_s, cores)


def predicted_per_s(load: Load, setup: Setup) -> float:
    """Return the operations per second of all clients together."""
    workload = sizing.Workload(
        parameters=load.parameters,
        tables=() if load.workload == DENSE else (workloads.table(),),
        ranks=1 if load.workload == LOOKUPS else load.clients,
        keys=load.keys,
        link_bytes_per_s=setup.link_gbit * 1e9 / 8,
        disk_bytes_per_s=setup.disk_mb_per_s * 1e6,
        cores=setup.cores or math.inf,
        servers_per_machine=setup.servers_per_machine,
    )
    estimate = sizing.estimate(workload, setup.nodes, setup.groups)
    if load.workload == DENSE:
        return load.clients / estimate.step_seconds
    return estimate.lookups_per_s if load.workload == LOOKUPS else estimate.async_updates_per_s
