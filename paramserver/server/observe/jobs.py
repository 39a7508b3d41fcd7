"""Combines the nodes' statuses into the jobs that `status`, `model show` and the monitoring page show."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields

from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.observe.bottleneck import Bottleneck, bottleneck_of
from paramserver.server.observe.job_status import JobReport
from paramserver.server.observe.node_status import NodeReport, leader_of


@dataclass(frozen=True, slots=True, kw_only=True)
class Job(JobReport):
    bottleneck: Bottleneck


def jobs_of(nodes: Sequence[NodeReport]) -> list[Job]:
    """Return the jobs, those with workers first. The statuses must have been requested with `StatusRequest.jobs`."""
    leader = leader_of(nodes, CATALOGUE_GROUP)
    return [
        Job(**{one.name: getattr(job, one.name) for one in fields(job)}, bottleneck=bottleneck_of(job, nodes))
        for job in (leader.jobs if leader is not None else ())
    ]
