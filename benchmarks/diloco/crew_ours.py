"""`paramserver.torch.DiLoCo` with three servers."""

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
"""Holds a part of each model of some size."""
OPTIONS: dict[str, Any] = {"grace": GRACE_S, "codec": "fp32"}
"""fp32 is what torchft sends, too."""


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
        """The leader of a group that holds a part of the model."""
        node = self.cluster.leader_of(DATA_GROUP)
        self.cluster.kill(node)
        return lambda: self.cluster.start_server(node)

    def members(self, model: str) -> dict[int, set[int]]:
        """Of each round, as it ended."""
        with paramserver.connect(self.cluster.endpoints) as client:
            return {one.round: {member.member for member in one.members} for one in client.rounds(model)}

    def steps_lost(self, worker: Worker) -> int:
        members = self.members(MODEL)
        exchanges = worker.told("round")
        late = [one for one in exchanges if one["place"] not in members.get(one["round"] - 1, ())]
        return len(late) * self.plan.local_steps + worker.steps_in_hand()
