"""Finds the zones and machines that hold so many of a group's voters that the group has no quorum without them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from paramserver.server.catalogue.bootstrap import REPLICAS_MIN
from paramserver.server.observe.node_status import Answer, leaders, reached


def critical_zones(answers: Sequence[Answer]) -> dict[str, list[int]]:
    """Map each zone to the groups that would stop if it failed. The result is empty if there is only one zone."""
    zones = {node.node: node.zone for node in reached(answers)}
    return _critical(answers, zones) if len(set(zones.values())) > 1 else {}


def zone_warnings(answers: Sequence[Answer]) -> list[str]:
    return [
        f"the loss of zone {zone} would stop {_named(groups)}; healing or paramserver rebalance separates the voters "
        "if there are three zones"
        for zone, groups in critical_zones(answers).items()
    ]


def machine_warnings(answers: Sequence[Answer]) -> list[str]:
    """With fewer than three machines, no placement could survive the loss of each, so nothing is reported."""
    machines = {node.node: node.machine for node in reached(answers)}
    if len(set(machines.values()) - {""}) < REPLICAS_MIN:
        return []
    return [
        f"the loss of the machine of nodes {', '.join(str(n) for n in sorted(machines) if machines[n] == machine)} "
        f"would stop {_named(groups)}; healing or paramserver rebalance separates the voters if the other machines "
        "have room"
        for machine, groups in _critical(answers, machines).items()
    ]


def _critical(answers: Sequence[Answer], domains: Mapping[int, str]) -> dict[str, list[int]]:
    """Map each failure domain to the groups that would stop without it. `domains` gives the domain of each node."""
    leading = leaders(answers)
    found: dict[str, list[int]] = {}
    for node in reached(answers):
        for state in node.groups:
            voters = [member.node for member in state.members if member.role in ("voter", "incoming")]
            if leading.get(state.group) != node.node or len(voters) < REPLICAS_MIN:
                continue
            for domain, count in Counter(domains.get(voter, "") for voter in voters).items():
                if domain and len(voters) - count <= len(voters) // 2:
                    found.setdefault(domain, []).append(state.group)
    return {domain: sorted(groups) for domain, groups in sorted(found.items())}


def _named(groups: Sequence[int]) -> str:
    return f"group{'s' * (len(groups) > 1)} {', '.join(map(str, groups))}"
