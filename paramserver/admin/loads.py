"""Computes the size and load of each group and node from the status of all nodes.

A group's size is the size of one replica. That replica is the leader or, if there is no leader, the largest replica.
A group's load (its client traffic) is summed over all replicas, because each serves different requests. Nodes that did
not respond are ignored.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import fields

from paramserver.admin.status import Answer, GroupReport, LoadReport, leaders, reached
from paramserver.consensus.core.dataclass import dataclass

CATALOGUE_GROUP = 0


@dataclass(frozen=True, slots=True)
class GroupTotal:
    """The size and load of one data group.

    `leader` is 0 if the group has none. `weight_bytes` is the size of one version of the group's blocks (slices of
    model weights). `state_bytes` is the size of one replica, which includes the previous version and the optimizer
    state. `load` is the sum over all replicas.
    """

    group: int
    leader: int
    blocks: int
    weight_bytes: int
    state_bytes: int
    load: LoadReport


@dataclass(frozen=True, slots=True)
class NodeTotal:
    """The size and load of one node.

    `groups` is the number of data groups with a replica on the node. `leads` lists the groups that the node leads, and
    `blocks_led` and `weight_bytes_led` are their total size.
    """

    node: int
    zone: str
    groups: int
    leads: tuple[int, ...]
    blocks: int
    blocks_led: int
    weight_bytes_led: int
    state_bytes: int
    load: LoadReport


def by_group(answers: Sequence[Answer]) -> tuple[GroupTotal, ...]:
    """Return the totals of all data groups, ordered by group number."""
    led = leaders(answers)
    nodes = reached(answers)
    totals = []
    for group in sorted({state.group for node in nodes for state in node.groups} - {CATALOGUE_GROUP}):
        states = [(node.node, state) for node in nodes for state in node.groups if state.group == group]
        _, best = max(states, key=lambda one: (one[0] == led.get(group), one[1].weight_bytes))
        totals.append(
            GroupTotal(
                group=group,
                leader=led.get(group, 0),
                blocks=best.block_count,
                weight_bytes=best.weight_bytes,
                state_bytes=best.state_bytes,
                load=_sum(state.load for _, state in states),
            )
        )
    return tuple(totals)


def by_node(answers: Sequence[Answer]) -> tuple[NodeTotal, ...]:
    led = leaders(answers)
    totals = []
    for node in sorted(reached(answers), key=lambda one: one.node):
        states = [state for state in node.groups if state.group != CATALOGUE_GROUP]
        here: list[GroupReport] = [state for state in states if led.get(state.group) == node.node]
        totals.append(
            NodeTotal(
                node=node.node,
                zone=node.zone,
                groups=len(states),
                leads=tuple(state.group for state in here),
                blocks=sum(state.block_count for state in states),
                blocks_led=sum(state.block_count for state in here),
                weight_bytes_led=sum(state.weight_bytes for state in here),
                state_bytes=sum(state.state_bytes for state in states),
                load=_sum(state.load for state in states),
            )
        )
    return tuple(totals)


def _sum(loads: Iterable[LoadReport]) -> LoadReport:
    found = list(loads)
    return LoadReport(**{field.name: sum(getattr(one, field.name) for one in found) for field in fields(LoadReport)})
