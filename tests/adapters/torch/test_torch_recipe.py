"""Tests that torch.optim optimizers on real servers match DistributedDataParallel."""

from __future__ import annotations

import math
import threading
from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from torch.optim import lr_scheduler

import paramserver
from paramserver import errors
from paramserver.cli import main
from paramserver.worker.adapters.pytorch.optimizer.gradients import conflicts
from tests.adapters.devices import DEVICE
from tests.adapters.torch.ranks import Job, Net, assert_close, assert_equal, groups_of, loss_of, servers_step, step_once
from tests.adapters.torch.schedulers import FACTORIES
from tests.sampling import sample

STEPS = 10
OPTIMIZERS = {
    "sgd": partial(torch.optim.SGD, lr=0.1),
    "nesterov": partial(torch.optim.SGD, lr=0.05, momentum=0.9, nesterov=True),
    "adam": partial(torch.optim.Adam, lr=0.01, eps=1e-6),
    "decoupled": partial(torch.optim.Adam, lr=0.01, decoupled_weight_decay=True),
    "adamw": partial(torch.optim.AdamW, lr=0.01, betas=(0.9, 0.95)),
    "adagrad": partial(torch.optim.Adagrad, lr=0.05, lr_decay=0.1, initial_accumulator_value=0.01),
    "rmsprop": partial(torch.optim.RMSprop, lr=0.002, momentum=0.5, eps=1e-6),
}
SCHEDULERS = FACTORIES | {
    "one cycle with momentum": lambda of: lr_scheduler.OneCycleLR(of, [0.02, 0.05], total_steps=STEPS + 1),
    "cyclic with momentum": lambda of: lr_scheduler.CyclicLR(of, 0.01, 0.05, step_size_up=3),
}


def train(net, optimizer, ranks, share, schedule=None, max_norm=None):
    """Train on the batches of `ranks`, and return the gradient norms. Zero, one or two ranks use the branch per
    step.
    """
    scheduler, norms = schedule and schedule(optimizer), []
    for step in range(STEPS):
        optimizer.zero_grad()
        for rank in ranks:
            (share * loss_of(net, step, rank, branch=step % 4 > rank)).backward()
        if max_norm is not None:
            norms.append(torch.nn.utils.clip_grad_norm_(net.parameters(), max_norm).item())
        optimizer.step()
        if getattr(optimizer, "grad_norm", None) is not None:
            norms.append(optimizer.grad_norm)
        if scheduler:
            scheduler.step(*([1.0] if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau) else []))
    return norms


def compare(servers, make, schedule=None, max_norm=None, **options):
    """Assert that two ranks get the same weights and gradient norms as one PyTorch process. Return the norms."""
    job = Job(servers, 2)

    def run(rank):
        net = Net(seed=rank)
        with job.wrap(make(groups_of(net)), net, rank, max_grad_norm=max_norm, **options) as optimizer:
            return net, train(net, optimizer, [rank], 1.0, schedule)

    (net, norms), (other, other_norms) = job.run(run)
    reference = Net()
    expected = train(reference, make(groups_of(reference)), [0, 1], 0.5, schedule, max_norm)
    assert_equal(net, other)
    assert_close(net, reference)
    assert norms == other_norms == pytest.approx(expected, rel=1e-4)
    return norms


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.cuda
@pytest.mark.rotating(2)
def test_groups_clipping_and_unused_parameters_match_pytorch(servers, name):
    norms = compare(servers, OPTIMIZERS[name], max_norm=0.5)
    assert max(norms) > 0.5, "the test must trigger clipping"


@pytest.mark.parametrize("overlap", [True, False])
@pytest.mark.parametrize("max_norm", [None, math.inf])
@pytest.mark.cuda
@pytest.mark.rotating(1)
def test_adamw_without_clipping_matches_pytorch(servers, overlap, max_norm):
    compare(servers, OPTIMIZERS["adamw"], max_norm=max_norm, overlap=overlap)


@pytest.mark.parametrize("name", sample(SCHEDULERS, 3))
def test_every_scheduler_matches_pytorch(servers, name):
    compare(servers, OPTIMIZERS["sgd"], SCHEDULERS[name], max_norm=1.0)


def test_scheduled_betas_match_pytorch(servers):
    compare(servers, OPTIMIZERS["adamw"], SCHEDULERS["one cycle with momentum"])


def test_scheduler_attached_before_wrapping_still_works(servers, recwarn):
    """A scheduler on the original optimizer controls the wrapper's rate, and PyTorch issues no scheduler warning."""
    nets = Net(), Net()
    stock, reference = (torch.optim.SGD(net.parameters(), 0.1) for net in nets)
    schedulers = [lr_scheduler.ExponentialLR(scheduled, 0.5) for scheduled in (stock, reference)]
    with Job(servers).wrap(stock, nets[0]) as ours:
        ours.load_state_dict(ours.state_dict())
        for step in range(3):
            for net, optimizer, scheduler in zip(nets, (ours, reference), schedulers, strict=True):
                step_once(net, optimizer, step)
                scheduler.step()
    assert_close(*nets)
    assert not [warning for warning in recwarn if "lr_scheduler" in str(warning.message)]


def test_paramservers_own_optimizer_takes_groups_and_max_grad_norm(servers):
    """`paramserver.adamw` is given groups of named parameters and a norm limit of 0.5. It matches PyTorch's AdamW
    with clipping.
    """
    net, reference = Net(), Net()
    groups = [{**group, "params": [(n, p) for n, p in net.named_parameters() if any(p is q for q in group["params"])]}
              for group in groups_of(net)]  # fmt: skip
    with Job(servers).wrap(paramserver.adamw(0.01), groups, max_grad_norm=0.5) as optimizer:
        train(net, optimizer, [0], 1.0)
    train(reference, torch.optim.AdamW(groups_of(reference), 0.01), [0], 1.0, max_norm=0.5)
    assert_close(net, reference)


@pytest.mark.cuda
def test_a_parameter_may_be_unfrozen_later(servers):
    """A layer is unfrozen at step 3. After six steps, the weights match plain AdamW."""
    nets = Net(), Net()
    for net in nets:
        net.branch.requires_grad_(False)
    stock, reference = (torch.optim.AdamW(net.parameters(), 0.01) for net in nets)
    with Job(servers).wrap(stock, nets[0]) as ours:
        for step in range(6):
            for net, optimizer in zip(nets, (ours, reference), strict=True):
                net.branch.requires_grad_(step >= 3)
                step_once(net, optimizer, step)
    assert_close(*nets)


@pytest.mark.parametrize("unscale", [False, True])
@pytest.mark.cuda
def test_an_overflow_on_one_rank_skips_the_step_and_lowers_the_scale_on_all(servers, unscale):
    """Rank 1 overflows in step 3. Both ranks skip it, and their weights and loss scale match PyTorch."""
    job = Job(servers, 2)

    def loop(net, optimizer, ranks, share):
        scaler, skipped = torch.amp.GradScaler(DEVICE, growth_interval=2), []
        if share == 1:
            optimizer.track(scaler=scaler)
        for step in range(6):
            optimizer.zero_grad()
            for rank in ranks:
                overflow = math.inf if (step, rank) == (3, 1) else 1.0
                scaler.scale(share * overflow * loss_of(net, step, rank)).backward()
            if unscale or share < 1:
                scaler.unscale_(optimizer)
            if share < 1:
                torch.nn.utils.clip_grad_norm_(net.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()
            skipped.append(share == 1 and optimizer.model.skipped and math.isnan(optimizer.grad_norm))
        return net, scaler.get_scale(), skipped

    def run(rank):
        net = Net()
        with job.wrap(torch.optim.AdamW(net.parameters(), 0.01), net, rank, max_grad_norm=0.5) as optimizer:
            return loop(net, optimizer, [rank], 1)

    reference = Net()
    _, expected, _ = loop(reference, torch.optim.AdamW(reference.parameters(), 0.01), [0, 1], 0.5)
    for net, scale, skipped in job.run(run):
        assert_close(net, reference)
        assert scale == expected
        assert skipped == [step == 3 for step in range(6)]


@pytest.mark.parametrize(
    "codecs", [{}, {"codec": "bf16", "weights_codec": "bf16", "log_codec": "bf16"}, {"codec": "topk"}]
)
@pytest.mark.cuda
@pytest.mark.rotating(1)
def test_all_ranks_get_exact_copies_of_rank_0s_buffers(servers, codecs):
    """BatchNorm statistics, large integers and -inf reach the other rank unchanged, even with lossy codecs."""
    job = Job(servers, 2)

    def run(rank):
        net = Net(norm=True)
        net.register_buffer("mask", torch.tensor([-math.inf, 1 + 2**-20], device=DEVICE))
        net.register_buffer("positions", torch.arange(3000, device=DEVICE))
        with job.wrap(torch.optim.SGD(net.parameters(), 0.1), net, rank, max_grad_norm=1.0, **codecs) as optimizer:
            for step in range(4):
                optimizer.zero_grad()
                loss_of(net, step, rank).backward()
                own = {name: buffer.clone() for name, buffer in net.named_buffers()}
                optimizer.step()
        return net, own

    (first, own), (second, other) = job.run(run)
    assert not torch.equal(own["norm.running_mean"], other["norm.running_mean"])
    assert own["norm.num_batches_tracked"] == 4
    assert own["positions"][-1] == 2999
    torch.testing.assert_close(dict(first.named_buffers()), own, rtol=0, atol=0)
    assert_equal(second, first)


def test_saved_weights_load_strictly_and_a_checkpoint_continues_the_run(servers, tmp_path):
    """A weights-only file loads with `strict=True` but cannot resume a run. A full checkpoint resumes exactly."""

    def build():
        net = Net(norm=True)
        net.branch.requires_grad_(False)
        return net, torch.optim.AdamW([parameter for parameter in net.parameters() if parameter.requires_grad], 0.01)

    job, (net, stock) = Job(servers), build()
    with job.wrap(stock, torch.compile(net, backend="eager")) as optimizer:
        for step in range(3):
            step_once(net, optimizer, step)
        weights = str(tmp_path / "weights.safetensors")
        assert main(["model", "save", job.name, weights, "--weights-only", "--servers", servers]) == 0
        fresh = Net(seed=5, norm=True)
        fresh.load_state_dict(load_file(weights), strict=True)
        assert_equal(fresh, net)
        optimizer.model.save(tmp_path / "all.npz")
        step_once(net, optimizer, 3)
    copy, (other, stock) = Job(servers), build()
    with paramserver.connect(servers) as client:
        client.load(tmp_path / "all.npz", name=copy.name)
        with pytest.raises(errors.CheckpointError, match="without --weights-only"):
            client.load(weights)
    with copy.wrap(stock, other) as optimizer:
        step_once(other, optimizer, optimizer.model.step)
    assert_equal(other, net)


@pytest.mark.parametrize(
    ("make", "pattern"),
    [
        (torch.optim.Adadelta, "Adadelta is not supported.*DiLoCo"),
        (type("Mine", (torch.optim.SGD,), {}), "Mine is not supported.*DiLoCo"),
        (partial(torch.optim.Adam, amsgrad=True), r"Adam\(amsgrad=True\).*DiLoCo"),
        (partial(torch.optim.SGD, maximize=True), r"SGD\(maximize=True\)"),
        (partial(torch.optim.SGD, momentum=0.9, dampening=0.1), r"SGD\(dampening=0.1\)"),
        (partial(torch.optim.RMSprop, centered=True), r"RMSprop\(centered=True\)"),
        (lambda _: torch.optim.SGD(Net().parameters()), "not in the module"),
    ],
)
def test_update_on_servers_rejects_unsupported_optimizers(servers, make, pattern):
    net = Net()
    with pytest.raises(errors.InvalidArgument, match=pattern):
        Job(servers).wrap(make(net.parameters()), net, update_on="servers")


@pytest.mark.parametrize("rate", [-0.1, math.nan, 1e300])
def test_a_rate_that_is_not_valid_is_rejected_and_nothing_is_applied(servers, rate):
    """The second parameter group gets an invalid rate. The step raises and names the group, then succeeds once the
    rate is corrected.
    """
    net = Net()
    with Job(servers).wrap(torch.optim.SGD(groups_of(net), 0.1), net) as optimizer:
        step_once(net, optimizer, 0)
        optimizer.param_groups[1]["lr"] = rate
        with pytest.raises(errors.InvalidArgument, match=r"param_groups\[1\].learning_rate: expected a finite"):
            step_once(net, optimizer, 1)
        assert servers_step(optimizer) == 1
        optimizer.param_groups[1]["lr"] = 0.1
        step_once(net, optimizer, 1)


@pytest.mark.parametrize(
    ("differ", "pattern"),
    [
        (
            lambda o: o.param_groups[1].update(lr=0.2),
            "learning_rate of parameter group 1 .*rank 0 has 0.1, rank 1 has 0.2",
        ),
        (lambda o: o.param_groups[0].update(momentum=0.5), "momentum"),
        (
            lambda o: o.track(scaler=torch.amp.GradScaler(DEVICE)),
            "tracked objects .*rank 0 has none, rank 1 has scaler",
        ),
    ],
)
def test_ranks_that_disagree_all_get_an_error_and_nothing_is_applied(servers, differ, pattern):
    """Rank 1 has a different rate, momentum or tracked object. Both ranks raise, and the servers stay at step 0."""
    job = Job(servers, 2)

    def run(rank):
        net = Net()
        with job.wrap(torch.optim.SGD(groups_of(net), 0.1), net, rank) as optimizer:
            if rank:
                differ(optimizer)
            with pytest.raises(errors.FailedPrecondition, match=f"ranks disagree on (the )?{pattern}"):
                step_once(net, optimizer, 0, rank)
            return servers_step(optimizer)

    assert job.run(run) == [0, 0]


def test_a_rank_that_has_repeated_a_disputed_step_closes_without_another_error(servers, monkeypatch):
    """Rank 1 stores its rate only after rank 0 has sent the step again, so that step never completes."""
    job, repeated, settle, own = Job(servers, 2), threading.Event(), conflicts.settle, threading.local()

    def in_turn(steps, final, send_again, timeout):
        def send():
            future = send_again()
            repeated.set()
            return future

        assert not own.rank or repeated.wait(60)
        return settle(steps, final, send, timeout)

    def run(rank):
        net, own.rank = Net(), rank
        with job.wrap(torch.optim.SGD(net.parameters(), 0.1 + rank), net, rank) as optimizer:
            with pytest.raises(errors.FailedPrecondition, match="ranks disagree on learning_rate"):
                step_once(net, optimizer, 0, rank)

    monkeypatch.setattr(conflicts, "settle", in_turn)
    job.run(run)


def test_rank_with_different_parameter_groups_is_rejected(servers):
    job, net = Job(servers, 2), Net()
    with job.wrap(torch.optim.SGD(groups_of(net), 0.1), net):
        other = Net()
        with pytest.raises(errors.SpecMismatch, match=r"'last.bias' of shape \(40,\) in parameter group 0|group 1"):
            job.wrap(torch.optim.SGD(groups_of(other)[::-1], 0.1), other, 1)


def test_a_checkpoint_of_another_step_is_rejected(servers):
    """The model is at step 1. Loading an optimizer state from step 0 or step 9 raises and reports that it is older
    or newer.
    """
    net = Net()
    with Job(servers).wrap(torch.optim.SGD(net.parameters(), 0.1), net) as optimizer:
        saved = optimizer.state_dict()
        step_once(net, optimizer, 0)
        with pytest.raises(errors.FailedPrecondition, match=r"step 0 is older than .* at step 1"):
            optimizer.load_state_dict(saved)
        with pytest.raises(errors.FailedPrecondition, match="step 9 is newer"):
            optimizer.load_state_dict(saved | {"step": 9})


@pytest.mark.parametrize("same", [True, False])
def test_ranks_that_use_the_same_batches_are_warned(servers, caplog, same):
    """Two ranks train for two steps. Identical batches produce two warnings in total, and different batches produce
    none.
    """
    job = Job(servers, 2)

    def run(rank):
        net = Net()
        with job.wrap(torch.optim.SGD(net.parameters(), 0.1), net, rank) as optimizer:
            for step in range(2):
                step_once(net, optimizer, step, 0 if same else rank)

    job.run(run)
    assert caplog.text.count("identical gradients") == 2 * same
