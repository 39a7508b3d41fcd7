"""Tests that torch.optim schedulers give `DistributedOptimizer` the same learning rates as a plain optimizer."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler as schedulers

import paramserver
from paramserver import errors
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.torch import DistributedOptimizer
from paramserver.worker.api.client.client import Client
from tests.adapters.torch.kit import loss_of, net_of, plain, standard_step
from tests.adapters.torch.schedulers import FACTORIES, STEPS, Make
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of


def ours(net: torch.nn.Module, client: Client, spec: OptimizerSpec) -> DistributedOptimizer:
    return DistributedOptimizer(spec, net.named_parameters(), name="net", servers=client)


def run(optimizer: torch.optim.Optimizer, net: torch.nn.Module, make: Make) -> list[float]:
    """Train with the scheduler, and return the learning rate of each step."""
    scheduler, rates = make(optimizer), []
    for step in range(STEPS):
        rates.append(optimizer.param_groups[0]["lr"])
        standard_step(net, optimizer, step)
        given = (loss_of(net, step).item(),) if isinstance(scheduler, schedulers.ReduceLROnPlateau) else ()
        scheduler.step(*given)
    return rates


@pytest.mark.parametrize("name", FACTORIES)
@pytest.mark.rotating(3)
def test_scheduled_rates_match_pytorch(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The local rates and the rates sent to the servers match plain PyTorch at every step."""
    theirs = net_of()
    expected = run(plain(theirs), theirs, FACTORIES[name])
    assert len(set(expected)) > 2 or name == "milestones"
    net, sent_rates = net_of(), {}
    with client_of(FakeCluster()) as client:
        with ours(net, client, paramserver.sgd(0.5)) as optimizer:
            monkeypatch.setattr(
                optimizer.model,
                "set_learning_rate",
                lambda value, from_step, timeout: sent_rates.update({from_step: value}),
            )
            assert run(optimizer, net, FACTORIES[name]) == pytest.approx(expected)
    rate, effective_rates = 0.5, []
    for step in range(STEPS):
        rate = sent_rates.get(step, rate)
        effective_rates.append(rate)
    assert effective_rates == pytest.approx(expected)


@pytest.mark.parametrize("make", [paramserver.sgd(0.1), paramserver.momentum(0.1), paramserver.adam(0.1)], ids=str)
@pytest.mark.parametrize(
    "scheduler",
    [
        lambda of: schedulers.OneCycleLR(of, max_lr=0.5, total_steps=STEPS),
        lambda of: schedulers.CyclicLR(of, 0.1, 0.5, base_momentum=0.7, max_momentum=0.8),
    ],
    ids=["one cycle", "cyclic"],
)
@pytest.mark.each_value
def test_momentum_schedule_is_rejected_before_anything_is_sent(make: Any, scheduler: Make) -> None:
    """The mock servers have fixed momentum, so the step raises and recommends `cycle_momentum=False`."""
    cluster, net = FakeCluster(), net_of()
    with client_of(cluster) as client:
        with ours(net, client, make) as optimizer:
            scheduler(optimizer)
            frames_before = len(cluster.frames)
            with pytest.raises(errors.FailedPrecondition, match=r"(momentum|betas) .*; .*cycle_momentum=False"):
                standard_step(net, optimizer, 0)
            assert len(cluster.frames) == frames_before


def test_fixed_hyperparameters_are_visible_but_cannot_change() -> None:
    """The state dict includes the betas, and an older one without them loads. Changing the weight decay raises."""
    net = net_of()
    with client_of(FakeCluster()) as client:
        with ours(net, client, paramserver.adam(0.1)) as optimizer:
            state = optimizer.state_dict()
            assert state["param_groups"][0]["betas"] == (0.9, 0.999)
            for name in ("betas", "weight_decay"):  # as an earlier version saved it
                del state["param_groups"][0][name]
            optimizer.load_state_dict(state)
            standard_step(net, optimizer, 0)
            optimizer.param_groups[0]["weight_decay"] = 0.1
            with pytest.raises(errors.FailedPrecondition, match=r"weight_decay 0\.1 in param_groups: expected 0\.0"):
                standard_step(net, optimizer, 1)
