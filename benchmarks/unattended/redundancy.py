"""Decides whether a cluster has full redundancy, from the servers' own reports and without the planner's code."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from benchmarks.unattended.fleet import Machine
from paramserver.admin import status
from paramserver.admin.requests import Admin, AdminError, ClusterView

REPLICAS = 3
STATUS_TIMEOUT_S = 10.0


def view_if_redundant(machines: Collection[Machine], groups: int) -> ClusterView | None:
    """Return the cluster's view if every machine is a member, no replica moves, and every group is safe."""
    answers = status.ask_all([one.address for one in machines], timeout_s=STATUS_TIMEOUT_S)
    reports = {one.node: one for one in status.reached(answers) if one.state == "serving"}
    if len(reports) < len(machines) or not all(_is_safe(reports, group) for group in range(groups + 1)):
        return None
    try:
        view = Admin([one.address for one in machines], timeout_s=STATUS_TIMEOUT_S).members()
    except AdminError:
        return None
    admitted = {one.node: one.node_uuid for one in view.nodes if one.up and one.state == "active"}
    is_complete = admitted == {node: one.node_uuid for node, one in reports.items()}
    return view if is_complete and not view.moves else None


def _is_safe(reports: Mapping[int, status.NodeReport], group: int) -> bool:
    """Return whether all voters run and, if three zones are left, the group survives the loss of any zone."""
    leader = status.leader_of(list(reports.values()), group)
    led = leader and leader.group(group)
    if not led or led.joint or len(led.members) < REPLICAS:
        return False
    for member in led.members:
        replica = reports[member.node].group(group) if member.node in reports else None
        if member.role != "voter" or not replica or replica.replica != member.replica or replica.problem:
            return False
    voters_per_zone = Counter(reports[member.node].zone for member in led.members)
    has_zones = len({one.zone for one in reports.values()}) >= REPLICAS
    return not has_zones or 2 * max(voters_per_zone.values()) < len(led.members)
