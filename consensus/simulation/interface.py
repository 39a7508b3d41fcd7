"""The parts of `cluster.Cluster` that its administrator and its fault injector use."""

from __future__ import annotations

from collections import Counter
from typing import Protocol

from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.simulation.network import Network
from paramserver.consensus.simulation.node import SimulatedNode
from paramserver.consensus.simulation.requests import Requests
from paramserver.consensus.simulation.roster import Roster
from paramserver.consensus.simulation.schedule import Scheduler
from paramserver.consensus.simulation.trace import Trace


class ClusterParts(Protocol):
    seed: int
    scheduler: Scheduler
    trace: Trace
    network: Network
    nodes: dict[NodeId, SimulatedNode]
    roster: Roster
    requests: Requests
    counts: Counter[str]
    faults: Counter[str]
    whole: frozenset[NodeId]

    def leader_of(self, group: GroupId) -> NodeId | None: ...

    def give_empty_disk(self, node: SimulatedNode) -> None: ...
