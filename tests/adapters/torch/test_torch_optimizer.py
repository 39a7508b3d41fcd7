"""Tests for `DistributedOptimizer`'s gradient hooks and common training loops, mostly on a mock cluster."""

from __future__ import annotations

import threading
from typing import Any

import pytest
import torch

import paramserver
from paramserver import errors
from paramserver.torch import DistributedOptimizer
from tests.adapters.torch.kit import loss_of, net_of, optimizer_of, plain, same, standard_step, trained, values
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of


@pytest.mark.parametrize("overlap", [True, False])
def test_standard_loop_matches_pytorch(overlap: bool) -> None:
    assert trained(4, standard_step, overlap=overlap)


def test_the_weights_change_only_in_step() -> None:
    """backward() already sends the gradients, but the servers hold them."""
    cluster = FakeCluster()
    net = net_of()
    with client_of(cluster) as client, optimizer_of(client, net) as optimizer:
        standard_step(net, optimizer, 0)
        before = values(net)
        loss_of(net, 1).backward()
        assert optimizer._participant.gradients.open is not None
        assert all(torch.equal(parameter, before[name]) for name, parameter in net.named_parameters())
        optimizer.step()
        assert not torch.equal(net[0].weight, before["0.weight"]), "step() must update the weights"
        # The last layer's blocks come first.
        assert [tensor.name for tensor in optimizer.model.spec.tensors] == ["2.bias", "2.weight", "0.bias", "0.weight"]


def test_the_first_step_sends_nothing_before_step() -> None:
    cluster = FakeCluster()
    net = net_of()
    with client_of(cluster) as client, optimizer_of(client, net):
        frames_before = len(cluster.frames)
        loss_of(net, 0).backward()
        assert len(cluster.frames) == frames_before


def test_ranks_begin_with_the_values_of_rank_0_and_stay_equal() -> None:
    """Two ranks are seeded differently. Both start with rank 0's weights and are identical after three steps."""
    cluster = FakeCluster()
    nets = [net_of(seed) for seed in (5, 6)]
    first = values(nets[0])
    reached: dict[int, dict[str, torch.Tensor]] = {}

    def run(rank: int) -> None:
        with client_of(cluster) as client, optimizer_of(client, nets[rank], rank=rank, ranks=2) as optimizer:
            reached[rank] = values(nets[rank])
            for step in range(3):
                standard_step(nets[rank], optimizer, 10 * step + rank)

    threads = [threading.Thread(target=run, args=(rank,)) for rank in (1, 0)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert all(torch.equal(reached[rank][name], first[name]) for rank in (0, 1) for name in first)
    mine, theirs = (values(net) for net in nets)
    assert all(torch.equal(mine[name], theirs[name]) for name in mine)


def test_reopened_optimizer_resumes_at_the_stored_step() -> None:
    """A new network and optimizer resume at step 2, and match four uninterrupted steps of plain SGD."""
    cluster = FakeCluster()
    net, uninterrupted = net_of(), net_of()
    with client_of(cluster) as client:
        with optimizer_of(client, net) as optimizer:
            for step in range(2):
                standard_step(net, optimizer, step)
        net = net_of(seed=99)
        with optimizer_of(client, net) as optimizer:
            assert optimizer.model.step == 2
            for step in range(2, 4):
                standard_step(net, optimizer, step)
    other = plain(uninterrupted)
    for step in range(4):
        standard_step(uninterrupted, other, step)
    assert same(net, uninterrupted)


# --- what training loops do between backward() and step()


def test_manual_clipping_requires_overlap_to_be_disabled() -> None:
    """`clip_grad_norm_` matches PyTorch with `overlap=False`, and raises with the default settings."""

    def clipped(net: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
        optimizer.zero_grad()
        loss_of(net, step).backward()
        torch.nn.utils.clip_grad_norm_(net.parameters(), 0.01)
        optimizer.step()

    assert trained(3, clipped, overlap=False)
    with pytest.raises(
        errors.FailedPrecondition, match=r"tensor '.*' \(and 3 more\): its gradient was changed between"
    ):
        trained(3, clipped)


@pytest.mark.parametrize("reads_first", [False, True])
def test_only_an_infinite_limit_may_measure_the_norm(reads_first: bool) -> None:
    """A finite limit raises in the first step even if it changes nothing. A later, real clipping raises too."""

    def with_limits(*limits: float) -> Any:
        def clipped(net: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
            optimizer.zero_grad()
            loss_of(net, step).backward()
            for one in net.parameters() if reads_first else ():
                one.grad.norm()
            torch.nn.utils.clip_grad_norm_(net.parameters(), limits[step], foreach=True)
            optimizer.step()

        return trained(len(limits), clipped)

    assert with_limits(*[float("inf")] * 4)
    for limits in ([1e9], [float("inf"), 0.01]):
        with pytest.raises(errors.FailedPrecondition, match="its gradient was changed between"):
            with_limits(*limits)


def test_clip_norm_option_matches_pytorch() -> None:
    """Three steps with `clip_norm=0.01` match a plain loop that calls `clip_grad_norm_` with the same limit."""

    def clipped(net: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
        optimizer.zero_grad()
        loss_of(net, step).backward()
        if not isinstance(optimizer, DistributedOptimizer):
            torch.nn.utils.clip_grad_norm_(net.parameters(), 0.01)
        optimizer.step()

    assert trained(3, clipped, clip_norm=0.01)


def test_modified_gradient_is_rejected_in_the_first_and_later_steps() -> None:
    """Scaling or replacing a gradient makes step() raise with the tensor's name. The first step sends nothing."""
    cluster = FakeCluster()
    net = net_of()
    with client_of(cluster) as client, optimizer_of(client, net) as optimizer:
        frames_before = len(cluster.frames)
        loss_of(net, 0).backward()
        net[0].weight.grad.mul_(2)
        with pytest.raises(
            errors.FailedPrecondition, match=r"tensor '0.weight': .* nothing was applied.*overlap=False"
        ):
            optimizer.step()
        assert len(cluster.frames) == frames_before
        standard_step(net, optimizer, 0)
        optimizer.zero_grad()
        loss_of(net, 1).backward()
        net[2].bias.grad = torch.zeros(48)
        with pytest.raises(errors.FailedPrecondition, match=r"tensor '2.bias': .* nothing was applied"):
            optimizer.step()


def test_bfloat16_autocast_matches_pytorch() -> None:
    """The forward pass runs under bfloat16 autocast on the CPU. Three steps match plain PyTorch."""

    def mixed(net: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            loss = loss_of(net, step)
        loss.backward()
        optimizer.step()

    assert trained(3, mixed)


def test_unscaling_and_clipping_require_overlap_to_be_disabled() -> None:
    """A GradScaler loop with manual clipping matches PyTorch with `overlap=False`, and raises otherwise."""
    scalers = {kind: torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=2) for kind in (True, False)}

    def scaled(net: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
        scaler = scalers[isinstance(optimizer, DistributedOptimizer)]
        optimizer.zero_grad()
        scaler.scale(loss_of(net, step)).backward()
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(net.parameters(), 0.01)
        scaler.step(optimizer)
        scaler.update()

    assert trained(4, scaled, overlap=False)
    with pytest.raises(errors.FailedPrecondition, match="its gradient was changed"):
        trained(1, scaled)


def test_step_skipped_by_the_scaler_does_not_advance_the_model() -> None:
    """One of three iterations overflows. The model reaches step 2, and the loss scale is halved."""
    net = net_of()
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    with client_of(FakeCluster()) as client, optimizer_of(client, net, overlap=False) as optimizer:
        for step in range(3):
            optimizer.zero_grad()
            scaler.scale(loss_of(net, step)).backward()
            if step == 1:
                net[0].weight.grad[0, 0] = torch.inf
            scaler.step(optimizer)
            scaler.update()
        assert optimizer.model.step == 2
        assert scaler.get_scale() == 512.0


def test_gradient_accumulation_with_no_sync_matches_pytorch() -> None:
    """Each step has two micro-batches, the first under `no_sync()`. The result matches PyTorch with and without
    overlap.
    """

    def accumulating(net: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
        optimizer.zero_grad()
        if isinstance(optimizer, DistributedOptimizer):
            with optimizer.no_sync():
                (loss_of(net, 2 * step) / 2).backward()
        else:
            (loss_of(net, 2 * step) / 2).backward()
        (loss_of(net, 2 * step + 1) / 2).backward()
        optimizer.step()

    assert trained(3, accumulating)
    assert trained(3, accumulating, overlap=False)


def test_a_second_backward_pass_accumulates() -> None:
    """Each step calls `backward()` twice without `no_sync()`. The result matches plain PyTorch."""

    def twice(net: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
        optimizer.zero_grad()
        loss_of(net, 2 * step).backward()
        loss_of(net, 2 * step + 1).backward()
        optimizer.step()

    assert trained(3, twice)


class Failing(torch.autograd.Function):
    """An identity function whose backward pass raises while `fails` is set."""

    fails = False

    @staticmethod
    def forward(_: Any, x: torch.Tensor) -> torch.Tensor:
        return x.clone()

    @staticmethod
    def backward(_: Any, gradient: torch.Tensor) -> torch.Tensor:
        if Failing.fails:
            raise MemoryError("no memory on the device")
        return gradient


def fails_half_way(net: torch.nn.Sequential) -> None:
    Failing.fails = True
    try:
        with pytest.raises(MemoryError):
            net[2](Failing.apply(net[1](net[0](torch.randn(8, 64))))).square().mean().backward()
    finally:
        Failing.fails = False


@pytest.mark.parametrize(("steps", "options"), [(0, {}), (0, {"clip_norm": 1.0}), (2, {"clip_norm": 1.0})])
def test_training_continues_after_backward_fails_before_sending(steps: int, options: dict[str, Any]) -> None:
    """A backward pass fails halfway through. The next step succeeds, and the failed pass does not count as a step."""
    net = net_of()
    with client_of(FakeCluster()) as client, optimizer_of(client, net, **options) as optimizer:
        for step in range(steps):
            standard_step(net, optimizer, step)
        optimizer.zero_grad()
        fails_half_way(net)
        standard_step(net, optimizer, steps)
        assert optimizer.model.step == steps + 1


def test_partly_sent_gradient_is_withdrawn_when_backward_fails(servers: str) -> None:
    """backward() fails after the last layer's gradient was sent. The retried step matches plain SGD."""
    net, reference = net_of(), net_of()
    with paramserver.connect(servers) as client, optimizer_of(client, net, name="withdrawn") as optimizer:
        other = plain(reference)
        for step in range(4):
            if step == 2:
                optimizer.zero_grad()
                fails_half_way(net)
                assert optimizer._participant.gradients.open is not None
            standard_step(net, optimizer, step)
            standard_step(reference, other, step)
    assert same(net, reference)


def test_step_with_a_closure_matches_pytorch() -> None:
    """The forward and backward passes run in a closure. `step()` returns the loss, and three steps match plain
    PyTorch.
    """

    def with_closure(net: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
        def closure() -> torch.Tensor:
            optimizer.zero_grad()
            loss = loss_of(net, step)
            loss.backward()
            return loss

        assert optimizer.step(closure).item() > 0

    assert trained(3, with_closure)


def test_zero_grad_without_set_to_none_matches_pytorch() -> None:
    def zeroed(net: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
        optimizer.zero_grad(set_to_none=False)
        loss_of(net, step).backward()
        optimizer.step()

    assert trained(3, zeroed)
