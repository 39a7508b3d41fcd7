"""`Run` with tensor parallelism, wrapped layers and quantized layers."""

from __future__ import annotations

import contextlib

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper, offload_wrapper
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DeviceMesh, DTensor, Partial, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.distributed.tensor.placement_types import _StridedShard

import paramserver
from paramserver.torch import DiLoCo, DistributedOptimizer, Run
from tests.adapters import devices
from tests.adapters.torch.processes import Processes
from tests.adapters.torch.runs import complete, digest


@pytest.fixture(scope="module")
def four(tmp_path_factory):
    with contextlib.closing(Processes(4, tmp_path_factory.mktemp("four"))) as processes:
        yield processes


def parallel(shape):
    """Without a shape, the network is plain. Otherwise, the shape has the sizes for FSDP2 and tensor parallelism."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(5, 12), nn.Tanh(), nn.Linear(12, 7)).to(devices.own())
    if shape:
        mesh = dist.init_device_mesh(devices.TYPE, shape, mesh_dim_names=("data", "tensor"))
        parallelize_module(net, mesh["tensor"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
        fully_shard(net, mesh=mesh["data"])
    return net


def step(net, optimizer, number):
    optimizer.zero_grad()
    net(torch.arange(10.0, device=devices.own()).view(2, 5).add(number).sin()).square().mean().backward()
    optimizer.step()


def train(net, steps, name=None, servers=None):
    """Return the first step, and digests of the weights and moments before and after training."""
    optimizer = torch.optim.AdamW([one for one in net.parameters() if one.requires_grad], lr=0.1)

    def state():
        return digest([*net.parameters(), *(one for own in optimizer.state.values() for one in own.values())])

    with Run(name, servers=servers, net=net, optimizer=optimizer) if name else contextlib.nullcontext() as run:
        first, before = run.step if run else 0, state()
        for number in (run.steps if run else range)(steps):
            step(net, optimizer, number)
    return first, before, state()


def train_parallel(shape, **options):
    return train(parallel(shape), **options)


def test_fsdp2_with_tensor_parallelism_resumes_exactly_and_with_other_layouts(four, servers):
    job = {"name": "tensor-parallel", "servers": servers}
    four.run(train_parallel, shape=(2, 2), steps=2, **job)
    ((first, _, state),) = set(four.run(train_parallel, shape=(2, 2), steps=4, **job))
    assert (first, state) == (2, four.run(train_parallel, shape=(2, 2), steps=4)[0][2])
    for steps, shape in enumerate([None, (2, 2), (1, 4)], 5):
        options = {"shape": shape, "steps": steps, **job}
        ((_, before, after),) = set(four.run(train_parallel, **options) if shape else [train_parallel(**options)])
        assert before == state
        state = after


def train_on_servers(shape, servers=None):
    net = parallel(shape)
    sgd = torch.optim.SGD(net.parameters(), lr=0.1)
    options = {"servers": servers, "timeout": 60}
    with (
        DistributedOptimizer(sgd, net, name="parallel-steps", **options)
        if shape
        else contextlib.nullcontext(sgd) as own
    ):
        for number in range(2):
            step(net, own, number)
    rounds = {"name": "parallel-rounds", "sync_every": 2, "outer": paramserver.sgd(1), "codec": "fp32"}
    with DiLoCo(net, sgd, **rounds, **options) if shape else contextlib.nullcontext():
        for number in range(2):
            step(net, sgd, number)
    return [complete(one) for one in net.parameters()]


def test_the_other_modes_accept_fsdp2_with_tensor_parallelism(four, servers):
    for weights in four.run(train_on_servers, shape=(2, 2), servers=servers):
        torch.testing.assert_close(weights, train_on_servers(None))


def store_layout(case, servers):
    mesh = DeviceMesh("cpu", [0, 1, 2, 3])
    placement = {"partial": Partial(), "interleaved": _StridedShard(0, split_factor=2)}.get(case, Shard(0))
    part = torch.ones(3 if case == "irregular" else 2)
    weight = DTensor.from_local(part, mesh, [placement], shape=torch.Size([8]), stride=(1,))
    Run(case, servers=servers, net=nn.ParameterDict({"weight": weight}))


@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("partial", "'weight' has the DTensor placement Partial"),
        ("interleaved", "each process must hold one contiguous range"),
        ("irregular", "has the shape (3,), but its placements imply (2,)"),
    ],
)
def test_an_unsupported_layout_is_named(four, servers, case, message):
    for error in four.errors(store_layout, case=case, servers=servers):
        assert error.startswith("InvalidArgument")
        assert message in error


@pytest.mark.parametrize("wrapper", [offload_wrapper, checkpoint_wrapper])
def test_a_wrapped_layer_is_stored_under_its_plain_name(servers, wrapper):
    def wrapped():
        net = parallel(None)
        net[2] = wrapper(net[2])
        return net

    job = {"name": wrapper.__name__, "servers": servers}
    stored = train(wrapped(), 2, **job)[2]
    first, before, after = train(parallel(None), 3, **job)
    assert (first, before) == (2, stored)
    assert train(wrapped(), 4, **job)[:2] == (3, after)


class EightBit(nn.Linear):
    """Behaves like bitsandbytes' `Linear8bitLt`, whose scales are no attribute and cannot be loaded once used."""

    def __init__(self, width):
        super().__init__(5, width, bias=False)
        self.scales = [self.weight.detach().abs().amax(1) / 127]
        self.weight = nn.Parameter((self.weight / self.scales[0][:, None]).to(torch.int8), requires_grad=False)
        self.used = False

    def forward(self, rows):
        self.used = True
        return rows @ self.weight.T.float() * self.scales[0]

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[f"{prefix}SCB"] = self.scales[0]

    def _load_from_state_dict(self, state, prefix, *arguments):
        super()._load_from_state_dict(state, prefix, *arguments)
        if f"{prefix}SCB" in state:
            assert not self.used
            self.scales[0].copy_(state[f"{prefix}SCB"])


@pytest.mark.parametrize("used", [False, True])
def test_a_model_with_8_bit_layers_resumes_exactly(servers, used):
    """The stored layer is restored if the script has another one, and also loads after a forward pass."""

    def quantized(seed=0):
        torch.manual_seed(seed)
        net = nn.Sequential(EightBit(12), nn.Linear(12, 7))
        if used:
            net(torch.ones(5))
        return net

    job = {"name": f"eight-bit-{used}", "servers": servers}
    train(quantized(), 2, **job)
    assert train(quantized(seed=int(not used)), 4, **job)[::2] == (2, train(quantized(), 4)[2])
