"""Runs the workers of `paramserver.torch.DiLoCo` with three servers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

import paramserver
from benchmarks.diloco.crew import MODEL, Crew, Plan, Worker
from paramserver.lab.cluster import Cluster
from paramserver.processes.child import Child
from paramserver.worker.environment import AUTO, TRANSPORT

GRACE_S = 1.0
DATA_GROUP = 1
"""A group that stores a shard of the model."""
OPTIONS: dict[str, Any] = {"grace": GRACE_S, "codec": "fp32"}
"""The codec is fp32 because torchft also sends fp32."""


class Ours(Crew):
    name = "paramserver"
    module = "benchmarks.diloco.torch_member"
    transport = AUTO

    def __init__(
        self, plan: Plan, cluster: Cluster | None = None, options: Mapping[str, Any] = MappingProxyType(OPTIONS)
    ) -> None:
        super().__init__(plan, options)
        self.cluster = Cluster() if cluster is None else cluster

    def __enter__(self) -> Ours:
        self.cluster.__enter__()
        self.cluster.await_leaders([0, DATA_GROUP])
        return self

    def __exit__(self, *error: Any) -> None:
        self.cluster.close()

    @property
    def servers(self) -> str:
        return self.cluster.endpoints

    @property
    def folder(self) -> Path:
        return self.cluster.folder

    def start_process(self, name: str, command: list[str], environment: dict[str, str]) -> Child:
        return self.cluster.start_child(name, command, {**environment, TRANSPORT: self.transport})

    def kill_coordinator(self) -> Callable[[], None]:
        """Kill the leader of a group that stores a shard of the model."""
        node = self.cluster.leader_of(DATA_GROUP)
        self.cluster.kill(node)
        return lambda: self.cluster.start_server(node)

    def members(self, model: str) -> dict[int, set[int]]:
        """Return the members that each completed round counted, by round number."""
        with paramserver.connect(self.cluster.endpoints) as client:
            return {round_.round: {member.member for member in round_.members} for round_ in client.rounds(model)}

    def steps_lost(self, worker: Worker) -> int:
        members = self.members(MODEL)
        exchanges = worker.events("round")
        late = [exchange for exchange in exchanges if exchange["place"] not in members.get(exchange["round"] - 1, ())]
        return len(late) * self.plan.local_steps + worker.unsynced_steps()
