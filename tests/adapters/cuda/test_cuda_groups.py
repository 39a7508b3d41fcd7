"""Tests that process groups pass NCCL only tensors on the process's own GPU, wherever the parameters are stored."""

import contextlib

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

import paramserver
from paramserver.torch import DiLoCo, DistributedOptimizer
from tests.adapters import devices
from tests.adapters.torch.processes import Processes


@pytest.fixture(scope="module")
def processes(tmp_path_factory):
    with contextlib.closing(Processes(2, tmp_path_factory.mktemp("group"))) as started:
        yield started


def linear():
    torch.manual_seed(0)
    return torch.nn.Linear(60, 60)


def train(net, optimizer, device):
    for _ in range(2):
        net(torch.ones(2, 60, device=device)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def train_and_publish(case, servers):
    """Train with `DistributedOptimizer` and then with DiLoCo, and publish the result."""
    device, net, group = devices.own(), linear(), None
    if case == "without set_device":
        net = DistributedDataParallel(net.to(device), device_ids=[device])
    elif case == "offloaded":
        fully_shard(net, offload_policy=CPUOffloadPolicy(pin_memory=False))
    else:
        device, group = "cpu", dist.group.WORLD
    options = {"servers": servers, "process_group": group, "block_bytes": 4096, "timeout": 60}
    with torch.cuda.device(0 if case == "without set_device" else devices.own()):
        sgd = torch.optim.SGD(net.parameters(), lr=0.1)
        with DistributedOptimizer(sgd, net, name=f"{case} steps", **options) as optimizer:
            train(net, optimizer, device)
        with DiLoCo(net, sgd, name=f"{case} rounds", sync_every=2, outer=paramserver.sgd(1), codec="fp32", **options):
            train(net, sgd, device)
        with paramserver.connect(servers) as client:
            with paramserver.Publisher(client, case, process_group=dist.group.WORLD) as publisher:
                publisher.publish(getattr(net, "module", net).state_dict(), version=1)


@pytest.mark.parametrize("case", ["without set_device", "offloaded", "on the host"])
def test_a_group_trains_and_publishes(processes, servers, case):
    """Two processes keep their parameters off the current device. The published weights match plain SGD."""
    net = linear()
    for _ in range(2):
        train(net, torch.optim.SGD(net.parameters(), lr=0.1), "cpu")
    processes.run(train_and_publish, case=case, servers=servers)
    with paramserver.connect(servers) as client:
        torch.testing.assert_close(paramserver.Subscriber(client, case).pull().torch(), net.state_dict())


def change_offloaded_gradient(servers):
    net = fully_shard(linear(), offload_policy=CPUOffloadPolicy(pin_memory=False))
    sgd = torch.optim.SGD(net.parameters())
    with DistributedOptimizer(sgd, net, name="hooks", servers=servers, rank=0, ranks=2, timeout=60) as optimizer:
        assert not net.weight._post_accumulate_grad_hooks, "such a hook makes FSDP2's copies block"
        net(torch.ones(2, 60, device=devices.own())).sum().backward()
        net.weight.grad.mul_(2)
        optimizer.step()


def test_offloaded_gradients_are_watched_without_parameter_hooks(processes, servers):
    """With FSDP2's CPU offload, no parameter hook is installed, but step() still detects a modified gradient."""
    for error in processes.errors(change_offloaded_gradient, servers=servers):
        assert "its gradient was changed" in error
