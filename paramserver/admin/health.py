"""Collects and judges what `paramserver health` and `paramserver status` report (I11 health-counts-voters)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from paramserver.admin import status
from paramserver.admin.requests import Admin, AdminError, ClusterView, GroupView
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.state import NodeRecord, NodeState
from paramserver.server.observe.health import OK, WARNING, ClusterHealth, judge
from paramserver.server.observe.node_status import Answer, NodeReport

SURVEY_S = 1.5
"""The extra time allowed for the request to the leader of the metadata group (group 0).

That leader queries all nodes before it responds, and waits up to one second for unresponsive nodes.
"""
UNKNOWN_MEMBERS = "the leader of group 0 did not list the nodes and groups, so their redundancy is unknown"


def view_of(answers: Sequence[Answer], timeout_s: float) -> ClusterView | None:
    """Return the cluster as the metadata group's leader sees it, or None if that leader does not respond.

    The leader omits a group of which no replica responds. The result lists such a group without members.
    """
    if (leader := status.leader_of(answers, CATALOGUE_GROUP)) is None:
        return None
    try:
        view = Admin([leader.address], timeout_s=timeout_s + SURVEY_S, cluster_name="").members()
    except AdminError:
        return None
    if (described := status.cluster_of([leader.address], timeout_s=timeout_s, name="")) is None:
        return None
    groups = (view.group(one.group) or GroupView(one.group, 0, 0, ()) for one in described.groups)
    return replace(view, groups=tuple(groups))


def records_of(view: ClusterView) -> dict[int, NodeRecord]:
    states = {state.name.lower().replace("_", " "): state for state in NodeState}
    return {
        one.node: NodeRecord(
            one.node, one.address, bytes.fromhex(one.node_uuid), states.get(one.state, NodeState.ACTIVE)
        )
        for one in view.nodes
    }


def assess(answers: Sequence[Answer], view: ClusterView | None) -> ClusterHealth:
    """Return the verdict on the nodes' statuses and the result of `view_of`. `health --strict` needs the level OK."""
    if view is None:
        health = judge(answers)
        if not health.serving[CATALOGUE_GROUP]:
            return health
        level = WARNING if health.level == OK else health.level
        return replace(health, level=level, problems=[*health.problems, UNKNOWN_MEMBERS])
    removed = {one.address for one in view.nodes if one.state == "removed"}
    removed -= {one.address for one in view.nodes if one.state != "removed"}
    expected = [one for one in answers if isinstance(one, NodeReport) or one.address not in removed]
    return judge(expected, [one.group for one in view.groups], records_of(view))
