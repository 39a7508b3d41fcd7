"""Tests for `DistributedOptimizer` with non-finite gradients, excessive norms and timeouts."""

from __future__ import annotations

import pytest
import torch

import paramserver
from paramserver import errors
from tests.adapters.torch.kit import RATE, loss_of, net_of, optimizer_of, plain, same, standard_step, values
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of


def test_a_gradient_that_is_not_finite_names_its_tensor(servers: str) -> None:
    """A NaN raises in step(), even if gradients are sent during backward(). Training then continues."""
    net = net_of()
    with paramserver.connect(servers) as client, optimizer_of(client, net, name="not finite") as optimizer:
        (loss_of(net, 0) * torch.nan).backward()
        with pytest.raises(errors.NonFinite, match=r"nan in tensor '2.bias' at element 0"):
            optimizer.step()
        assert optimizer.model.step == 0
        assert optimizer.model.counts.rejected == 1
        standard_step(net, optimizer, 0)
        standard_step(net, optimizer, 1)
        optimizer.zero_grad()
        (loss_of(net, 2) * torch.nan).backward()
        with pytest.raises(errors.NonFinite, match=r"gradient of step 2: nan in tensor '2"):
            optimizer.step()
        standard_step(net, optimizer, 2)
        assert optimizer.model.step == 3


@pytest.mark.parametrize("overlap", [True, False])
def test_skip_policy_skips_the_update_of_every_tensor(overlap: bool) -> None:
    """One layer's gradient is infinite. The step counter advances, but no parameter changes until the next step."""
    net = net_of()
    options = {"overlap": overlap, "non_finite": paramserver.NonFinite.SKIP}
    with client_of(FakeCluster()) as client, optimizer_of(client, net, **options) as optimizer:
        standard_step(net, optimizer, 0)
        before = values(net)
        optimizer.zero_grad()
        loss = loss_of(net, 1)
        (loss + net[0].weight.sum() * torch.inf).backward()  # Only the last gradient computed is infinite.
        optimizer.step()
        assert optimizer.model.step == 2
        assert all(torch.equal(parameter, before[name]) for name, parameter in net.named_parameters())
        standard_step(net, optimizer, 2)
        assert not torch.equal(net[2].weight, before["2.weight"])


def test_gradient_above_reject_norm_is_rejected() -> None:
    """The step raises `NormTooLarge`, and the model stays at step 0."""
    net = net_of()
    with client_of(FakeCluster()) as client, optimizer_of(client, net, reject_norm=1e-6) as optimizer:
        with pytest.raises(errors.NormTooLarge, match="expected a norm of at most 1e-06"):
            standard_step(net, optimizer, 0)
        assert optimizer.model.step == 0


@pytest.mark.parametrize("overlap", [True, False])
def test_training_continues_after_a_rejected_norm(overlap: bool) -> None:
    """A loss scaled by a million exceeds `reject_norm`, so the step raises. Repeating the step with the normal loss
    succeeds.
    """
    net = net_of()
    with client_of(FakeCluster()) as client, optimizer_of(client, net, reject_norm=10.0, overlap=overlap) as optimizer:
        standard_step(net, optimizer, 0)
        optimizer.zero_grad()
        (loss_of(net, 1) * 1e6).backward()
        with pytest.raises(errors.NormTooLarge):
            optimizer.step()
        standard_step(net, optimizer, 1)
        assert optimizer.model.step == 2


def test_nan_learning_rate_is_rejected_and_the_step_can_be_retried() -> None:
    """The learning rate becomes NaN after the first step, so the second step raises. It succeeds once the rate is
    restored.
    """
    net = net_of()
    with client_of(FakeCluster()) as client, optimizer_of(client, net) as optimizer:
        standard_step(net, optimizer, 0)
        optimizer.param_groups[0]["lr"] = float("nan")
        with pytest.raises(errors.InvalidArgument, match="received nan"):
            standard_step(net, optimizer, 1)
        optimizer.param_groups[0]["lr"] = RATE
        standard_step(net, optimizer, 1)
        assert optimizer.model.step == 2


@pytest.mark.parametrize("steps", [0, 1])
def test_new_gradients_are_rejected_while_a_step_is_in_flight(steps: int) -> None:
    """After step() times out, another backward pass raises. Training continues once a second step() completes."""
    cluster, net = FakeCluster(), net_of()
    with client_of(cluster) as client, optimizer_of(client, net) as optimizer:
        for step in range(steps):
            standard_step(net, optimizer, step)
        optimizer.zero_grad()
        cluster.hold = True
        loss_of(net, steps).backward()
        with pytest.raises(errors.DeadlineExceeded):
            optimizer.step(timeout=0.1)
        with pytest.raises(errors.FailedPrecondition, match=r"tensor '2.*in flight; call step\(\) again"):
            standard_step(net, optimizer, steps + 1)
        with cluster.lock:
            cluster.hold = False
            cluster.set_view(cluster.models[1])
        optimizer.step()
        standard_step(net, optimizer, steps + 1)
        assert optimizer.model.step == steps + 2


def test_timed_out_step_completes_on_the_next_call() -> None:
    """Each of three steps times out and is completed by a second step(). The weights match plain SGD."""
    mine, theirs, cluster = net_of(), net_of(), FakeCluster()
    with client_of(cluster) as client, optimizer_of(client, mine) as optimizer:
        other = plain(theirs)
        for step in range(3):
            optimizer.zero_grad()
            cluster.hold = True
            loss_of(mine, step).backward()
            with pytest.raises(errors.DeadlineExceeded, match=f"step {step} of 'net'.*not complete in blocks"):
                optimizer.step(timeout=0.1)
            with pytest.raises(errors.FailedPrecondition, match="in flight"):
                optimizer.broadcast_parameters()
            with cluster.lock:
                cluster.hold = False
                cluster.set_view(cluster.models[1])
            optimizer.step()
            standard_step(theirs, other, step)
    assert same(mine, theirs)
