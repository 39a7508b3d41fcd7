"""Tests for `DistributedOptimizer` on a mock cluster: learning rates, state dicts, buffers and closing."""

from __future__ import annotations

import copy
import threading

import numpy as np
import pytest
import torch

from paramserver import errors
from tests.adapters.torch.kit import loss_of, net_of, optimizer_of, standard_step
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of


def test_rank_0_sends_each_new_learning_rate_with_its_first_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """StepLR's rates are sent for steps 2 and 4, and the state dict restores the rate.

    Adding a parameter group or copying the optimizer raises.
    """
    rate_calls: list[tuple[int, float]] = []
    net = net_of()
    with client_of(FakeCluster()) as client, optimizer_of(client, net) as optimizer:
        monkeypatch.setattr(
            optimizer.model,
            "set_learning_rate",
            lambda value, from_step, timeout: rate_calls.append((from_step, value)),
        )
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.1)
        for step in range(5):
            standard_step(net, optimizer, step)
            scheduler.step()
        assert rate_calls == [(2, pytest.approx(0.05)), (4, pytest.approx(0.005))]
        assert optimizer.param_groups[0]["lr"] == pytest.approx(0.005)
        state = optimizer.state_dict()
        assert state["state"] == {}, "the optimizer state is stored on the servers"
        optimizer.param_groups[0]["lr"] = 1.0
        optimizer.load_state_dict(state)
        assert optimizer.param_groups[0]["lr"] == pytest.approx(0.005)
        with pytest.raises(errors.FailedPrecondition, match="second parameter group"):
            optimizer.add_param_group({"params": [torch.nn.Parameter(torch.zeros(2))]})
        for duplicate in (copy.copy, copy.deepcopy):
            with pytest.raises(TypeError, match=r"state_dict\(\)"):
                duplicate(optimizer)


def test_only_rank_0_sends_the_learning_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both ranks change their learning rate to 0.25. Only rank 0 calls `set_learning_rate`."""
    cluster = FakeCluster()
    rate_calls: list[int] = []
    with client_of(cluster) as client, client_of(cluster) as second:
        first = optimizer_of(client, net_of(), rank=0, ranks=2)
        other = optimizer_of(second, net_of(), rank=1, ranks=2)
        for optimizer in (first, other):
            rank = optimizer.model.rank
            monkeypatch.setattr(
                optimizer.model, "set_learning_rate", lambda *_, rank=rank, **__: rate_calls.append(rank)
            )
            optimizer.param_groups[0]["lr"] = 0.25
            optimizer._participant.settings.for_step(replaying=False)
        assert rate_calls == [0]


def test_broadcast_buffers_copies_rank_0s_buffers_once() -> None:
    """Rank 1 receives rank 0's BatchNorm statistics. After a step, the weights agree but the statistics differ."""

    def net_with(seed: int) -> torch.nn.Module:
        torch.manual_seed(seed)
        net = torch.nn.Sequential(torch.nn.Linear(64, 48), torch.nn.BatchNorm1d(48))
        net(torch.randn(16, 64))  # moves the running statistics
        return net

    cluster, buffers = FakeCluster(), {}
    nets = [net_with(seed) for seed in (1, 2)]
    mean = nets[0][1].running_mean.clone()

    def run(rank: int) -> None:
        with client_of(cluster) as client, optimizer_of(client, nets[rank], rank=rank, ranks=2) as optimizer:
            optimizer.broadcast_buffers(nets[rank])
            assert client.describe(f"{optimizer.model.name}.buffers").spec.internal, "a token would not cover it"
            buffers[rank] = {name: value.clone() for name, value in nets[rank].named_buffers()}
            standard_step(nets[rank], optimizer, rank)

    threads = [threading.Thread(target=run, args=(rank,)) for rank in (1, 0)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert torch.equal(buffers[1]["1.running_mean"], mean)
    assert torch.equal(buffers[1]["1.num_batches_tracked"], torch.tensor(1))
    assert buffers[1]["1.num_batches_tracked"].dtype == torch.int64
    assert torch.equal(nets[0][0].weight, nets[1][0].weight)
    assert not torch.equal(nets[0][1].running_mean, nets[1][1].running_mean)


def test_buffer_that_float32_cannot_represent_is_rejected() -> None:
    net = net_of()
    net.register_buffer("count", torch.tensor(2**24 + 1))
    with client_of(FakeCluster()) as client, optimizer_of(client, net) as optimizer:
        with pytest.raises(errors.InvalidArgument, match="buffer 'count': expected values that float32 can"):
            optimizer.broadcast_buffers(net)


def test_close_removes_the_hooks_and_keeps_the_callers_client_open() -> None:
    """After the optimizer is closed, `backward()` still works and `step()` raises Closed. The client that was passed
    in remains usable.
    """
    net = net_of()
    with client_of(FakeCluster()) as client:
        with optimizer_of(client, net) as optimizer:
            standard_step(net, optimizer, 0)
        loss_of(net, 1).backward()
        with pytest.raises(errors.Closed):
            optimizer.step()
        assert client.describe("net").open, "the caller's client must stay open"


def test_local_weights_are_bit_identical_to_the_servers() -> None:
    net = net_of()
    with client_of(FakeCluster()) as client, optimizer_of(client, net) as optimizer:
        standard_step(net, optimizer, 0)
        for name, array in optimizer.model.pull().items():
            assert np.array_equal(dict(net.named_parameters())[name].detach().numpy(), array)
