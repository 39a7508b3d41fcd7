"""Each process of a group exchanges a share of the model, with results that are bit-identical to a single process's.

The gradients are set by hand, so that they do not depend on how PyTorch averages them.
"""

from __future__ import annotations

import contextlib
import os
import signal
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard
from torch.nn.parallel import DistributedDataParallel

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster
from paramserver.torch import DiLoCo, DistributedOptimizer
from paramserver.worker.adapters.pytorch.common import exchange
from paramserver.worker.adapters.pytorch.common.process_group import set_local_part
from paramserver.worker.api.model.model import components
from paramserver.worker.push.shard_push import ShardPush
from tests.adapters import devices
from tests.adapters.torch.processes import Processes, groups

STEPS = 4
COMMON = {"block_bytes": 4096, "timeout": 60}
MODES = {"asp": paramserver.asp(), "elastic": paramserver.bsp(elastic=True), None: None}


@pytest.fixture(scope="module")
def processes(tmp_path_factory):
    with contextlib.closing(Processes(4, tmp_path_factory.mktemp("shares"))) as started:
        yield started


@pytest.fixture
def run(servers, request):
    return {"servers": servers, "name": request.node.name}


def make(kind="single", group=None, dtype="float32", seed=0):
    """Ten blocks with uneven tensors, one that is not contiguous, a frozen layer and buffers."""
    torch.manual_seed(seed)
    nn = torch.nn
    net = nn.Sequential(
        nn.Linear(53, 61), nn.Conv2d(9, 10, 3), nn.BatchNorm1d(5), nn.Linear(47, 70), nn.Linear(1500, 1)
    )
    net[3].requires_grad_(False)
    net.to(devices.own(), getattr(torch, dtype))
    if kind in ("fsdp", "columns"):
        mesh = DeviceMesh.from_group(group, devices.TYPE)
        by_columns = lambda parameter: Shard(1) if kind == "columns" and parameter.shape == (1, 1500) else None  # noqa: E731
        return fully_shard(net, mesh=mesh, shard_placement_fn=by_columns)
    net.to(memory_format=torch.channels_last)
    return DistributedDataParallel(net, process_group=group) if kind == "ddp" else net


@torch.no_grad()
def set_gradients(net, step, nan_at=None):
    """The first layer has no gradient in step 2."""
    for at, parameter in enumerate(net.parameters()):
        parameter.grad = None
        if parameter.requires_grad and (step != 2 or at > 1):
            values = torch.randn(parameter.shape, generator=torch.Generator().manual_seed(100 * step + at))
            if nan_at is not None and not at:
                values.view(-1)[nan_at] = torch.nan
            parameter.grad = torch.zeros_like(parameter)
            set_local_part(parameter.grad, values)
    for buffer in net.buffers():
        buffer.add_(step % 2)


def full_state_dict(net):
    state = getattr(net, "module", net).state_dict()
    return {
        name: (tensor.full_tensor() if isinstance(tensor, DTensor) else tensor).cpu().clone()
        for name, tensor in state.items()
    }


def assert_identical(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


def optimizer_for(net, mode=None, **options):
    options = {"rank": 0, "ranks": 1, **COMMON, **options}
    return DistributedOptimizer(torch.optim.AdamW(net.parameters(), lr=0.01), net, mode=MODES[mode], **options)


def train(kind="single", dtype="float32", before_step=lambda *_: None, **options):
    net, norms = make(kind, dist.group.WORLD, dtype), []
    with mock.patch.object(exchange, "WINDOW_ELEMENTS", 2500), optimizer_for(net, **options) as optimizer:
        for step in optimizer.model.steps(STEPS):
            set_gradients(net, step)
            before_step(step, optimizer)
            optimizer.step()
            norms.append(optimizer.grad_norm)
        held = 0 if kind == "single" else optimizer._participant._steps.weights.size
        return {"weights": full_state_dict(net), "norms": norms, "held": held}


def single_process_result(function, run, **options):
    return function(**{**run, "name": f"{run['name']} alone"}, **options)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        pytest.param("fsdp", {"max_grad_norm": 1.0}, marks=pytest.mark.cuda),
        pytest.param("ddp", {"codec": "int8"}, marks=pytest.mark.cuda),
        ("columns", {"mode": "asp", "unused": "zeros"}),
        ("fsdp", {"dtype": "bfloat16", "store_frozen": False}),
    ],
)
def test_steps_match_a_single_process(processes, run, kind, options):
    """Four processes get bit-identical weights and norms. Three of them each exchange less than half of the model."""
    expected = single_process_result(train, run, **options)
    results = processes.run(train, kind=kind, **run, **options)
    for result in results:
        assert_identical(result["weights"], expected["weights"])
        assert result["norms"] == expected["norms"]
    held = [result["held"] for result in results]
    with paramserver.connect(run["servers"]) as client:
        assert sum(held) == client.model(run["name"]).pull().flat.size
    assert sorted(held)[0] == 0 < sorted(held)[1]  # the cluster has three data groups
    assert max(held) < sum(held) / 2


def train_rounds(kind="single", dtype="float32", before_step=lambda *_: None, **options):
    net = make(kind, dist.group.WORLD, dtype)
    inner = torch.optim.SGD(net.parameters(), lr=0.125)
    patient = mock.patch(
        "paramserver.worker.adapters.local_steps.run.PATIENCE_S", 60
    )  # an overdue exchange has another result
    with patient, DiLoCo(net, inner, sync_every=2, **COMMON, **options) as diloco:
        for step in diloco.steps(rounds=3):
            set_gradients(net, step)
            before_step(step, diloco)
            inner.step()
    return full_state_dict(net)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        pytest.param("fsdp", {"fragments": 2, "delay": 1, "alpha": 0.5}, marks=pytest.mark.cuda),
        ("ddp", {"codec": "topk", "dtype": "bfloat16"}),
    ],
)
def test_rounds_match_a_single_process(processes, run, kind, options):
    expected = single_process_result(train_rounds, run, **options)
    for weights in processes.run(train_rounds, kind=kind, **run, **options):
        assert_identical(weights, expected)


def test_the_norm_of_a_rank_covers_all_shares(processes, run):
    """`clip_norm` and `reject_norm` use the norm of the complete gradient, not the norm of one share."""
    expected = single_process_result(train_rounds, run, clip_norm=0.5, codec="fp32")
    for weights in processes.run(train_rounds, kind="fsdp", clip_norm=0.5, codec="fp32", **run):
        torch.testing.assert_close(weights, expected)
    for error in processes.errors(train, kind="fsdp", reject_norm=1.0, **{**run, "name": "rejected norm"}):
        assert "NormTooLarge" in error
        assert "most of it in tensor '0.weight'" in error


def with_nan_first(**options):
    def before_step(step, optimizer):
        net = optimizer._participant._weights._tensors.module
        for element in (5, 1100, 2200) if step == 1 else ():  # one in each share
            set_gradients(net, 0, nan_at=element)
            with pytest.raises(errors.NonFinite, match=f"nan in tensor '0.weight' at element {element}"):
                optimizer.step()
        if step == 1:
            for buffer in net.buffers():
                buffer.sub_(1)
            set_gradients(net, 1)

    return train(before_step=before_step, **options)


def test_nan_in_any_share_rejects_the_entire_step(processes, run):
    """A NaN in each share in turn raises in every process. The final weights equal a fault-free run."""
    expected = single_process_result(train, run)
    for result in processes.run(with_nan_first, kind="fsdp", **run):
        assert_identical(result["weights"], expected["weights"])


def lose_lease(model):
    """Release the lease without the worker's knowledge, as if it had expired during a stall."""
    handle = components(model).handle

    async def lose():
        await handle.engine.lease.close()
        await handle.engine.lease.release()

    handle.calls.start(lose(), 60, "releasing").result()


def with_lost_lease(rounds, **options):
    def before_step(step, trainer):
        if step == 1 and not dist.get_rank():
            lose_lease(trainer.models[0] if rounds else trainer.model.real)

    function = train_rounds if rounds else train
    return function(kind="fsdp", before_step=before_step, **options)


def test_group_reclaims_its_rank_after_losing_the_lease(processes, run):
    """The lease is lost in step 1. Both synchronous training and DiLoCo finish with bit-identical weights."""
    expected = single_process_result(train, run, max_grad_norm=1.0)
    for result in processes.run(with_lost_lease, rounds=False, max_grad_norm=1.0, **run):
        assert_identical(result["weights"], expected["weights"])
    run["name"] += " in rounds"
    expected = single_process_result(train_rounds, run)
    for result in processes.run(with_lost_lease, rounds=True, **run):
        assert_identical(result, expected)


def train_with_single_process_peer(case, **options):
    """Processes 0 to 2 are rank 0, and process 3 is rank 1."""
    single = dist.get_rank() == 3
    net = make("single" if single else "fsdp", groups()[0, 1, 2])

    def step(optimizer, **timeout):
        set_gradients(net, 0)
        optimizer.step(**timeout)

    if case == "late":
        if single:
            dist.barrier()
        with optimizer_for(net, rank=int(single), ranks=2, max_grad_norm=1.0, **options) as optimizer:
            if not single:
                with pytest.raises(errors.DeadlineExceeded, match="step 0"):
                    step(optimizer, timeout=0.3)
                dist.barrier()
            step(optimizer)
            return [optimizer.model.step, full_state_dict(net)]
    with optimizer_for(net, "elastic", rank=int(single), ranks=2, **options) as optimizer:
        dist.barrier()
        if not dist.get_rank():
            lose_lease(optimizer.model.real)
        for _ in range(3 * single):
            step(optimizer)
        dist.barrier()
        if not single:
            step(optimizer)
        dist.barrier()
        return [optimizer.model.step, full_state_dict(net)]


@pytest.mark.parametrize(("case", "step"), [("late", 1), ("left behind", 3)])
def test_all_shares_continue_after_a_timeout_or_after_steps_without_them(processes, run, case, step):
    """A group retries a timed-out step, or misses three elastic steps. Every process then matches the other rank."""
    results = processes.run(train_with_single_process_peer, case=case, **run)
    for result in results:
        assert_identical(result, [step, results[3][1]])


def load_after_the_constructor(kind, until, **options):
    net, loaded = make(kind, dist.group.WORLD), make(kind, dist.group.WORLD, seed=1)
    with optimizer_for(net, **options) as optimizer:
        net.load_state_dict(loaded.state_dict())
        for step in optimizer.model.steps(until):
            set_gradients(net, step)
            optimizer.step()
    return full_state_dict(net)


def test_weights_that_are_loaded_later_become_the_initial_ones_once(processes, run):
    """The script loads weights after wrapping, at every start. Only the first load takes effect."""
    expected = single_process_result(load_after_the_constructor, run, kind="single", until=STEPS)
    processes.run(load_after_the_constructor, kind="fsdp", until=1, **run)
    for weights in processes.run(load_after_the_constructor, kind="ddp", until=STEPS, **run):
        assert_identical(weights, expected)


def without_a_route(**options):
    unavailable = mock.patch(
        "paramserver.worker.adapters.shares.connections.connect", side_effect=errors.Unavailable("no route")
    )
    with unavailable if dist.get_rank() == 1 else contextlib.nullcontext():
        return train(**options)


def test_the_others_take_the_share_of_a_process_that_cannot_reach_the_servers(processes, run):
    expected = single_process_result(train, run)
    results = processes.run(without_a_route, kind="fsdp", **run)
    assert [bool(result["held"]) for result in results] == [True, False, True, False]
    for result in results:
        assert_identical(result["weights"], expected["weights"])


def die_in_step_1(server, **options):
    """Process 1 kills a server in the middle of step 0, and itself in the middle of step 1."""
    handle, victims = ShardPush.handle, {0: server, 1: os.getpid()}

    def answered(self, reply):
        handle(self, reply)
        if reply.status.name == "APPLIED" and (victim := victims.pop(self.step, None)):
            os.kill(victim, signal.SIGKILL)

    with mock.patch.object(ShardPush, "handle", answered if dist.get_rank() else handle):
        train(**options)


def test_a_group_resumes_bit_identically_after_a_server_and_one_process_were_killed(processes, tmp_path):
    """A pair loses a server and a process in the middle of steps. Four processes finish the run with the same
    weights.
    """
    with Cluster() as cluster, contextlib.closing(Processes(2, tmp_path)) as pair:
        run = {"servers": cluster.endpoints, "name": "killed", "max_grad_norm": 1.0}
        expected = single_process_result(train, run)
        pair.start(die_in_step_1, server=cluster.servers[2].pid, kind="fsdp", **run)
        assert "another process of this group has exited; restart all" in pair.outcome(0)["error"]
        for result in processes.run(train, kind="fsdp", **run):
            assert_identical(result["weights"], expected["weights"])


def changed(kind="single", **options):
    """Train, then open the model with other initial values and one fresh layer."""
    trained, net = train(kind, **options)["weights"], make(kind, dist.group.WORLD, seed=1)
    new = full_state_dict(net)
    with optimizer_for(net, change=paramserver.Change(fresh=["0"]), **options):
        assert_identical(full_state_dict(net), {name: (new if name[0] == "0" else trained)[name] for name in new})


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
@pytest.mark.rotating(1)
def test_a_group_applies_a_change(processes, run, kind):
    processes.run(changed, kind=kind, **run)
