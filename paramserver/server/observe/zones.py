"""Finds the availability zones that hold so many of a Raft group's voters that the group has no quorum without them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from paramserver.server.observe.node_status import Answer, leaders, reached


def critical_zones(answers: Sequence[Answer]) -> dict[str, list[int]]:
    """Map each zone to the groups that would stop if it failed. The result is empty if there is only one zone."""
    nodes = reached(answers)
    zones = {node.node: node.zone for node in nodes}
    leading = leaders(answers)
    found: dict[str, list[int]] = {}
    for node in nodes if len(set(zones.values())) > 1 else ():
        for state in node.groups:
            voters = [member.node for member in state.members if member.role in ("voter", "incoming")]
            if leading.get(state.group) != node.node or len(voters) < 3:
                continue
            for zone, count in Counter(zones.get(voter, "") for voter in voters).items():
                if zone and len(voters) - count <= len(voters) // 2:
                    found.setdefault(zone, []).append(state.group)
    return {zone: sorted(groups) for zone, groups in sorted(found.items())}


def zone_warnings(answers: Sequence[Answer]) -> list[str]:
    return [
        f"the loss of zone {zone} would stop group{'s' * (len(groups) > 1)} {', '.join(map(str, groups))}; "
        "paramserver rebalance separates the voters if there are three zones"
        for zone, groups in critical_zones(answers).items()
    ]
