"""A change to a gradient or a parameter takes effect as in PyTorch, or raises before the servers apply anything."""

from __future__ import annotations

import copy
import subprocess
import sys

import pytest
import torch

import paramserver
from paramserver import errors
from tests.adapters.devices import CUDA, DEVICE
from tests.adapters.forked.python import python
from tests.adapters.torch.ranks import Job, Net, assert_close, assert_equal, loss_of, servers_step, step_once

FORMS = {
    "torch.optim": lambda net: (torch.optim.SGD(net.parameters(), 0.1), net),
    "released": lambda net: (paramserver.sgd(0.1), net.named_parameters()),
}
both_forms = pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)


def streaming(net, optimizer, rank=0):
    """Make two steps, after which gradients are sent during the backward pass."""
    for step in range(2):
        step_once(net, optimizer, step, rank)
    optimizer.zero_grad()


@both_forms
def test_gradients_are_sent_during_the_backward_pass_and_applied_in_step(servers, form):
    """backward() sends every gradient, but the servers stay at version 2 until step() is called."""
    net = Net()
    with Job(servers).wrap(*form(net)) as optimizer:
        streaming(net, optimizer)
        loss_of(net, 2).backward()
        assert optimizer._participant.gradients.open.missing == ()
        with pytest.raises(errors.DeadlineExceeded):
            optimizer._participant.client.model(optimizer.model.name).pull(version=3, timeout=0.3)
        assert servers_step(optimizer) == 2
        optimizer.step()
        assert servers_step(optimizer) == 3


GRADIENT_CHANGES = {
    "data": lambda net: net.first.bias.grad.data.clamp_(-1e-3, 1e-3),
    "numpy": lambda net: net.first.bias.grad.data.zero_() if CUDA else net.first.bias.grad.numpy().fill(0),
    "clipping": lambda net: torch.nn.utils.clip_grad_norm_(net.parameters(), 1e-3),
    "replaced": lambda net: setattr(net.first.bias, "grad", torch.ones(40, device=DEVICE)),
}


@both_forms
@pytest.mark.parametrize("late", [False, True])
@pytest.mark.parametrize("change", GRADIENT_CHANGES.values(), ids=GRADIENT_CHANGES)
@pytest.mark.cuda
@pytest.mark.each_value
def test_a_changed_gradient_raises_and_training_can_continue(servers, form, change, late):
    """A gradient is modified before step(), which raises and applies nothing. The next attempt matches plain SGD."""
    net, reference = Net(), Net()
    with Job(servers).wrap(*form(net)) as optimizer:
        if late:
            streaming(net, optimizer)
        loss_of(net, 9).backward()
        change(net)
        with pytest.raises(errors.FailedPrecondition, match=r"gradient was changed.*max_grad_norm="):
            optimizer.step()
        assert servers_step(optimizer) == 2 * late
        step_once(net, optimizer, 2 * late)
    plain = torch.optim.SGD(reference.parameters(), 0.1)
    for step in range(2 * late + 1):
        step_once(reference, plain, step)
    assert_close(net, reference)


def second_pass(net, optimizer):
    loss_of(net, 7).backward()
    optimizer.step()


def other_batch(net, optimizer):
    net.zero_grad()
    second_pass(net, optimizer)


def other_rate(net, optimizer):
    optimizer.param_groups[0]["lr"] = 0.3
    optimizer.step()


def scaled(net, optimizer):
    scaler = torch.amp.GradScaler(DEVICE)
    optimizer.zero_grad()
    scaler.scale(loss_of(net, 7)).backward()
    scaler.step(optimizer)


@both_forms
@pytest.mark.parametrize("finish", [second_pass, other_batch, other_rate, scaled])
@pytest.mark.cuda
def test_gradients_sent_early_are_withdrawn_if_the_step_changes(servers, form, finish):
    """After the gradients are sent, the script adds a pass, replaces the batch, or changes the rate or loss scale.

    The result matches plain SGD. If only rank 0 withdraws its gradient, rank 1 must also send again.
    """
    job = Job(servers, 2)

    def run(rank):
        net = Net()
        with job.wrap(*form(net), rank) as optimizer:
            streaming(net, optimizer, rank)
            loss_of(net, 2, rank).backward()
            assert optimizer._participant.gradients.open is not None
            if finish is other_rate:
                optimizer.model.gather(None, step=2)
            finish(net, optimizer) if rank == 0 or finish is other_rate else optimizer.step()
            step_once(net, optimizer, 3, rank)
        return net

    reference = Net()
    plain = torch.optim.SGD(reference.parameters(), 0.1)
    at_2 = {second_pass: [(2, 0), (7, 0)], other_rate: [(2, 0)]}.get(finish, [(7, 0)])
    for step in range(4):
        plain.zero_grad()
        plain.param_groups[0]["lr"] = 0.3 if finish is other_rate and step >= 2 else 0.1
        for batch in [*(at_2 if step == 2 else [(step, 0)]), (step, 1)]:
            (loss_of(reference, *batch) / 2).backward()
        plain.step()
    for net in job.run(run):
        assert_close(net, reference)


@both_forms
@pytest.mark.cuda
def test_standard_gradscaler_loop_matches_pytorch(servers, form):
    """Five steps use a loss scale that grows every two steps. The weights match those of plain SGD in the same loop."""
    net, reference = Net(), Net()
    with Job(servers).wrap(*form(net)) as ours:
        for module, optimizer in ((net, ours), (reference, torch.optim.SGD(reference.parameters(), 0.1))):
            scaler = torch.amp.GradScaler(DEVICE, growth_interval=2)
            for step in range(5):
                optimizer.zero_grad()
                scaler.scale(loss_of(module, step)).backward()
                scaler.step(optimizer)
                scaler.update()
    assert_close(net, reference)


def test_scaled_gradients_are_not_applied_after_the_scalers_step_failed(servers):
    """scaler.step() fails on an invalid rate. Calling it again raises, but a recomputed step succeeds."""
    net, scaler = Net(), torch.amp.GradScaler(DEVICE)
    with Job(servers).wrap(torch.optim.SGD(net.parameters(), 0.1), net) as optimizer:
        scaler.scale(loss_of(net, 0)).backward()
        optimizer.param_groups[0]["lr"] = -1.0
        with pytest.raises(errors.InvalidArgument, match="learning_rate"):
            scaler.step(optimizer)
        optimizer.param_groups[0]["lr"] = 0.1
        with pytest.raises(errors.FailedPrecondition, match="compute the step again"):
            scaler.step(optimizer)
        step_once(net, optimizer, 0)


PARAMETER_CHANGES = {
    "load_state_dict": lambda net: net.load_state_dict(Net(seed=9).state_dict()),
    "clamp": lambda net: net.first.bias.data.clamp_(-0.01, 0.01),
    "data": lambda net: setattr(net.first.bias, "data", torch.ones(40, device=DEVICE)),
}


@both_forms
@pytest.mark.parametrize("change", PARAMETER_CHANGES.values(), ids=PARAMETER_CHANGES)
@pytest.mark.cuda
def test_a_changed_parameter_raises_until_the_change_is_undone(servers, form, change):
    """A parameter is modified outside step(). The next step raises, and `broadcast_parameters()` restores the value."""
    net = Net()
    with Job(servers).wrap(*form(net)) as optimizer:
        streaming(net, optimizer)
        before = copy.deepcopy(net)
        change(net)
        with pytest.raises(errors.FailedPrecondition, match=r"parameter '.*'.* was changed outside step\(\)"):
            step_once(net, optimizer, 2)
        assert servers_step(optimizer) == 2
        optimizer.broadcast_parameters()
        assert_equal(net, before)
        step_once(net, optimizer, 2)


def test_a_replaced_parameter_raises(servers):
    net = Net()
    with Job(servers).wrap(torch.optim.SGD(net.parameters(), 0.1), net) as optimizer:
        net.branch = torch.nn.Linear(40, 40)
        with pytest.raises(errors.FailedPrecondition, match=r"'branch.weight' was replaced"):
            step_once(net, optimizer, 0)


def test_a_parameter_that_a_local_optimizer_trains_raises(servers):
    """A second, unwrapped optimizer updates a layer of the wrapped network. The next step raises and names the
    changed parameter.
    """
    net = Net()
    local = torch.optim.SGD(net.branch.parameters(), 0.1)
    with Job(servers).wrap(torch.optim.SGD(net.first.parameters(), 0.1), net) as optimizer:
        step_once(net, optimizer, 0)
        local.step()
        with pytest.raises(errors.FailedPrecondition, match=r"'branch.weight'.* changed outside step"):
            step_once(net, optimizer, 1)


@both_forms
@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.cuda
@pytest.mark.rotating(1)
def test_weights_loaded_after_wrapping_become_the_initial_weights(servers, form, ranks):
    """Loading the same weights again after a restart does not reset training. Loading different weights raises."""
    job = Job(servers, ranks)

    def run(rank, until):
        net = Net(seed=rank)
        with job.wrap(*form(net), rank) as optimizer:
            net.load_state_dict(Net(seed=9).state_dict())
            for step in range(2) if until == 2 else optimizer.model.steps(until):
                step_once(net, optimizer, step)
        return net

    job.run(lambda rank: run(rank, 2))
    reference = Net(seed=9)
    plain = torch.optim.SGD(reference.parameters(), 0.1)
    for step in range(4):
        step_once(reference, plain, step)
    for net in job.run(lambda rank: run(rank, 4)):
        assert_close(net, reference)
    with job.wrap(*form(net := Net())) as optimizer:
        net.load_state_dict(Net(seed=8).state_dict())
        with pytest.raises(errors.FailedPrecondition, match="changed outside step"):
            next(optimizer.model.steps(5))


def test_ranks_that_load_different_weights_raise(servers):
    """Two ranks load different state dicts after wrapping their optimizers. Rank 0 begins its step first, so rank 1
    gets the error.
    """
    job, nets = Job(servers, 2), [Net(), Net()]
    optimizers = [job.wrap(torch.optim.SGD(net.parameters(), 0.1), net, rank) for rank, net in enumerate(nets)]
    with optimizers[0], optimizers[1]:
        for rank, net in enumerate(nets):
            net.load_state_dict(Net(seed=5 + rank).state_dict())
        optimizers[0].begin_step()
        with pytest.raises(errors.FailedPrecondition, match="rank 1 has loaded different values"):
            step_once(nets[1], optimizers[1], 0)


@both_forms
@pytest.mark.rotating(1)
def test_elastic_worker_keeps_its_schedule_after_rank_0_leaves(servers, form):
    """Two workers join with `rank="any"`, and the first leaves. The second matches plain SGD with a decaying rate."""
    job, nets = Job(servers, 2), [Net(), Net(seed=1)]
    first, optimizer = (job.wrap(*form(net), "any", mode=paramserver.bsp(elastic=True)) for net in nets)
    first.close()
    reference = Net()
    with optimizer:
        assert optimizer.model.rank == 1
        for net, its_optimizer in ((nets[1], optimizer), (reference, torch.optim.SGD(reference.parameters(), 0.1))):
            scheduler = torch.optim.lr_scheduler.ExponentialLR(its_optimizer, 0.5)
            for step in range(4):
                step_once(net, its_optimizer, step)
                scheduler.step()
    assert_close(nets[1], reference)


TWO_OPTIMIZERS = """
import torch, paramserver.torch
from tests.adapters.devices import CUDA, DEVICE
from tests.adapters.torch.ranks import Net, assert_close, loss_of
net, reference = Net(), Net()
def made(net):
    return [torch.optim.Adam(net.branch.parameters(), 0.01), torch.optim.SGD(net.first.parameters(), 0.1)]
ours = [paramserver.torch.DistributedOptimizer(plain, net, name=f"two{at}") for at, plain in enumerate(made(net))]
for module, optimizers in ((net, ours), (reference, made(reference))):
    for step in range(4):
        module.zero_grad()
        loss_of(module, step).backward()
        for optimizer in optimizers:
            optimizer.step()
assert_close(net, reference)
try:
    paramserver.connect()
except paramserver.errors.SessionFileError as error:
    print(error)
"""


def test_two_optimizers_in_one_launched_process_match_pytorch(servers):
    """Both optimizers train correctly. An extra client raises, because the session file is already in use."""
    launch = [sys.executable, "-m", "paramserver", "launch", "--max-restarts", "0", "--servers", servers, "--"]
    result = subprocess.run([*launch, python(), "-c", TWO_OPTIMIZERS], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert "another client of this process" in result.stdout


@pytest.mark.cuda
@pytest.mark.parametrize("store_frozen", [True, False])
def test_tensors_of_one_element_may_have_any_stride(servers, store_frozen):
    """One-element slices with unusual strides work as parameters, gradients and gathered values."""
    pair = torch.tensor([[1.0, 2.0]], device=DEVICE)
    net = torch.nn.ParameterDict({"gain": pair[:, 0].clone(), "offset": pair[:, 1].clone(), "frozen": pair[:, 1]})
    net["frozen"].requires_grad_(False)
    with Job(servers).wrap(torch.optim.SGD(net.parameters(), 0.5), net, store_frozen=store_frozen) as optimizer:
        (torch.stack([net["gain"], net["offset"]], 1) * pair).sum().backward()
        optimizer.step()
        assert optimizer.model.gather(pair[:, 1], step=1)[0].tolist() == [2.0]
    assert (net["gain"].item(), net["offset"].item()) == (0.5, 1.0)


@pytest.mark.parametrize("types", [(torch.float32, torch.bfloat16), (torch.bfloat16, torch.float32)], ids=str)
@pytest.mark.rotating(1)
def test_a_module_that_is_converted_after_the_constructor_resumes(servers, types):
    """The module changes dtype after the optimizer is wrapped. A restart at step 2 gives bit-identical weights."""

    def run(job, until):
        net = Net().to(types[0])
        net.register_forward_pre_hook(lambda _, given: (given[0].to(types[1]),))
        with job.wrap(torch.optim.SGD(net.parameters(), 0.1), net) as optimizer:
            net.to(types[1])
            for step in optimizer.model.steps(until):
                step_once(net, optimizer, step)
        return net

    run(job := Job(servers), 2)
    assert_equal(run(job, 4), run(Job(servers), 4))
