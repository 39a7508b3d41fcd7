"""The parts of `system.SystemLoad` that its simulated servers and clients use."""

from __future__ import annotations

from typing import Any, Protocol

from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.lab.simulation.calls import Service
from paramserver.lab.simulation.course import Course
from paramserver.lab.simulation.line import Line
from paramserver.lab.simulation.reference import Training
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.shard.options import LeaderOptions
from paramserver.v1 import paramserver_pb2 as pb


class System(Protocol):
    cluster: Cluster
    training: Training
    lease_ms: int
    compare_ms: int
    leader_options: LeaderOptions
    comes_and_goes: bool
    directories: dict[NodeId, pb.Directory]
    highest_at_pin: dict[tuple[int, int], int]

    def zone_of(self, node: NodeId) -> str: ...
    def service(self, node: NodeId) -> Service | None: ...
    def line(self, line: Line) -> None: ...
    def course(self, model: int) -> Course: ...
    def offered(self, step: int, rates: tuple[tuple[int, float], ...], training: Training) -> bool: ...
    def decided(self, model: ModelRecord) -> None: ...
    def leading(self, node: NodeId, group: GroupId, term: int) -> None: ...
    def may_be_wrong(self, group: GroupId) -> bool: ...
    def alarm(self, line: str) -> None: ...
    def kill(self, worker: Any, away_ms: int) -> None: ...
