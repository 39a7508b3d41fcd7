"""Tests for the private PyTorch behavior that `internals.py` relies on. Run them first after an upgrade."""

import multiprocessing
import signal
import warnings

import pytest
import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor, init_device_mesh
from torch.utils.checkpoint import checkpoint

from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.run.job import loader_shield


@pytest.mark.parametrize(("nested", "expected"), [(False, [True]), (True, [False])])
def test_backward_end_waits_for_the_outer_pass_unless_nested(nested, expected):
    """With reentrant checkpointing, the callback runs after the outer pass, or after the inner pass if `nested` is
    set.
    """
    inputs, layer, had_gradient = torch.ones(2, requires_grad=True), torch.nn.Linear(2, 2), []
    end = internals.BackwardEnd(lambda: had_gradient.append(inputs.grad is not None), nested=nested)
    for parameter in layer.parameters():
        parameter.register_hook(lambda _: end.watch())
    checkpoint(layer, inputs * 2, use_reentrant=True).sum().backward()
    assert had_gradient == expected


def test_the_last_callback_runs_after_those_that_were_queued_later():
    tensor, order = torch.ones(1, requires_grad=True), []
    tensor.register_hook(lambda _: internals.BackwardEnd(lambda: order.append("last"), last=True).watch())
    tensor.register_hook(lambda _: internals.BackwardEnd(lambda: order.append("other")).watch())
    tensor.sum().backward()
    assert order == ["other", "last"]


def test_a_copy_increases_the_version():
    internals.copy_each([tensor := torch.zeros(1)], [torch.ones(1)])
    assert tensor.item() == 1
    assert internals.version(tensor) > 0


def test_module_helpers_list_persistent_tensors_and_shared_children():
    net = torch.nn.Linear(1, 1, bias=False)
    net.register_buffer("cache", torch.ones(1), persistent=False)
    internals.put_tensor(net, "mean", torch.ones(1))
    assert [(name, kind) for name, _, kind in internals.own_tensors(net)] == [("weight", True), ("mean", False)]
    assert internals.children(torch.nn.Sequential(net, net)) == {"0": net, "1": net}


def test_optimizer_helpers_work_with_schedulers_hooks_and_scalers():
    """The helpers detect a scheduler, suppress its order warning, count step hooks and make a scaler halve its
    scale.
    """
    weight = torch.ones(1, requires_grad=True)
    sgd, scaler = torch.optim.SGD([weight]), torch.amp.GradScaler("cpu", 8.0)
    assert not internals.has_scheduler(sgd)
    scheduler = torch.optim.lr_scheduler.StepLR(sgd, 1)
    assert internals.has_scheduler(sgd)
    internals.mark_stepped(sgd)
    with warnings.catch_warnings(action="error"):
        scheduler.step()
    sgd.register_step_post_hook(lambda *_: None)
    assert internals.step_hooks(sgd) == 1
    scaler.scale(weight.sum()).backward()
    scaler.step(sgd)
    internals.report_overflow(scaler, sgd)
    scaler.update()
    assert scaler.get_scale() == 4


def test_distributed_helpers_expose_the_store_shards_and_ddp_buckets(monkeypatch):
    """On a one-process Gloo group, the helpers reach the store and a DTensor's memory, and set DDP's bucket order."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        assert "cpu" in internals.device_types(dist.group.WORLD)
        assert internals.store_of(dist.group.WORLD).add("count", 2) == 2
        sharded = DTensor.from_local(local := torch.ones(2), init_device_mesh("cpu", (1,)))
        assert internals.local_shard(sharded).data_ptr() == local.data_ptr()
        net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
        assert not internals.rebuilt_buckets(net)
        internals.backward_in_order(net, order := [net.module.bias, net.module.weight])
        assert list(map(id, internals.rebuilt_buckets(net))) == list(map(id, order))
    finally:
        dist.destroy_process_group()


def test_autograd_grad_differs_from_backward():
    weight, in_autograd_grad = torch.ones((), requires_grad=True), []
    loss = weight + 1
    loss.register_hook(lambda _: in_autograd_grad.append(internals.in_autograd_grad(loss.grad_fn.next_functions[0][0])))
    torch.autograd.grad(loss, weight, retain_graph=True)
    loss.backward()
    assert in_autograd_grad == [True, False]


def test_a_loaders_workers_are_stopped():
    before = set(multiprocessing.active_children())
    loader = torch.utils.data.DataLoader(range(4), num_workers=1, persistent_workers=True)
    next(iter(loader))
    (worker,) = set(multiprocessing.active_children()) - before
    internals.stop_workers(loader)
    assert not worker.is_alive()


def blocked_signals(_):
    return signal.pthread_sigmask(signal.SIG_BLOCK, ())


def test_the_shield_recognizes_a_loaders_workers():
    """It recognizes them by the name of PyTorch's private `_worker_loop`."""
    loader = torch.utils.data.DataLoader([0], num_workers=1, collate_fn=blocked_signals, multiprocessing_context="fork")
    loader_shield.shield_while_alive(loader)
    assert list(loader) == [set(loader_shield.SIGNALS)]
