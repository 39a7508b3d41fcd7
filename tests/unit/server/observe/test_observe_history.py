"""Step rates, idle times and commit latency on the monitoring page, with a mock clock."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.consensus.runtime.interface import Committed
from paramserver.model.spec import Mode
from paramserver.server.observe import picture
from paramserver.server.observe.contribution import MODELS_MAX, Contribution
from paramserver.server.observe.history import INTERVALS, WINDOW_S
from paramserver.server.observe.incidents import Incidents
from paramserver.server.observe.load import Load
from paramserver.server.observe.model_summary import summaries
from paramserver.server.observe.steps import StepFigures
from paramserver.v1 import paramserver_pb2 as pb


class Node:
    """A node with one data group, whose log has 100 entries."""

    def __init__(self, applied_index: int = 100) -> None:
        self.now_s = 0.0
        self.shards: dict[int, Any] = {}
        self.core = SimpleNamespace(applied_index=applied_index, last_index=100)
        handle = SimpleNamespace(status=lambda: SimpleNamespace(core=self.core))
        groups: Any = SimpleNamespace(hosted={1: SimpleNamespace(handle=handle, machine=self)})
        self.steps = StepFigures(self.clock)
        self.contribution = Contribution(
            groups=groups,
            shards=self.shards.values,
            catalogue=tuple,
            gauges=dict,
            load=Load(),
            steps=self.steps,
            incidents=Incidents(1, self.clock),
            now_s=self.clock,
        )

    def clock(self) -> float:
        return self.now_s

    def set(self, model: int, steps: int) -> None:
        spec = SimpleNamespace(name=f"model-{model}", mode=Mode.FIXED, ranks=2, parameters=10)
        info = SimpleNamespace(create=SimpleNamespace(model=model, spec=spec), is_open=True)
        self.shards[model] = SimpleNamespace(info=info, block_versions=[SimpleNamespace(version=steps)])

    def run(self, seconds: int, steps_at: Callable[[float], float]) -> Node:
        for _ in range(seconds):
            self.now_s += 1
            self.set(1, int(steps_at(self.now_s)))
            self.contribution.sample()
        return self

    def status(self) -> pb.NodeStatus:
        status = pb.NodeStatus()
        self.contribution.add(status)
        return status


def shown(*nodes: Node) -> dict[str, Any]:
    return summaries([node.status() for node in nodes])[0]


def test_first_request_gets_the_rate_history_including_a_stall() -> None:
    model = shown(Node().run(1000, lambda now_s: 10 * (min(now_s, 900) + max(0, now_s - 950))))
    assert model["rates"] == [10] * 40 + [0] * 10 + [10] * 10
    assert (model["idle_s"], model["idle_exact"], model["active"]) == (0, True, True)


def test_slow_steps_have_a_steady_rate() -> None:
    assert shown(Node().run(1015, lambda now_s: now_s / 20))["rates"] == [0.05] * 57 + [None] * 3


def test_idle_time_comes_from_the_replica_that_saw_the_step_first() -> None:
    steady = Node().run(4000, lambda now_s: min(now_s, 400))
    caught_up = Node().run(10, lambda now_s: min(100 * now_s, 400))
    model = shown(caught_up, steady)
    assert (model["idle_s"], model["idle_exact"], model["active"], model["rates"]) == (3600, True, False, [])


def test_replaying_the_log_after_a_restart_is_not_training() -> None:
    node = Node(applied_index=0).run(3, lambda now_s: 100 * now_s)
    node.core.applied_index = 100
    model = shown(node.run(31, lambda _: 400))
    assert (model["idle_s"], model["idle_exact"], model["active"]) == (30, False, False)
    assert shown(node.run(1, lambda _: 401))["idle_exact"]


def test_active_model_is_listed_before_newer_idle_models() -> None:
    node = Node()
    for model in range(2, MODELS_MAX + 10):
        node.set(model, 5)
    assert shown(node.run(3, lambda now_s: now_s))["name"] == "model-1"


def test_commit_latency_is_aggregated_over_all_leaders() -> None:
    """Three commits on two nodes give one interval with their mean and maximum. The interval later drops out of the
    window.
    """
    nodes = Node(), Node()
    for node, times in zip(nodes, ((0.01, 0.02), (0.06,)), strict=True):
        for took_s in times:
            done = node.steps.proposed(lambda _: None)
            node.now_s += took_s
            done(Committed.__new__(Committed))
        node.run(8, lambda _: 0)
    commits = picture._commits([node.status() for node in nodes])
    assert commits[-2] == pytest.approx({"mean_s": 0.03, "longest_s": 0.06})
    assert commits.count(None) == INTERVALS - 1
    assert not any(picture._commits([nodes[0].run(WINDOW_S, lambda _: 0).status()]))
