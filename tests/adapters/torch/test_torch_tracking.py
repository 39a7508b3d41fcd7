"""`track()`: a script that is interrupted anywhere and started again gives a bit-identical result."""

from __future__ import annotations

import random

import numpy as np
import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils.data import DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

import paramserver
from paramserver import errors
from tests.adapters.torch.ranks import Job, Net, assert_close, assert_equal, loss_of, servers_step, step_once
from tests.sampling import pairs

EPOCHS, BATCHES = 3, 3
STEPS = EPOCHS * BATCHES


class Data(torch.utils.data.Dataset):
    """Augments with all three global generators."""

    def __len__(self):
        return 4 * BATCHES

    def __getitem__(self, index):
        return torch.full((40,), index / 10) + torch.randn(40) * random.random() + float(np.random.rand())


class Total:
    def __init__(self):
        self.value = 0.0

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


class Killed(Exception):
    pass


def by_epochs(optimizer, loader, end_of_epoch):
    for epoch in optimizer.epochs(EPOCHS):
        if hasattr(loader.sampler, "set_epoch"):
            loader.sampler.set_epoch(epoch)
        yield from loader
        end_of_epoch()


def by_computed_epochs(optimizer, loader, end_of_epoch):
    for epoch in range(optimizer.model.step // BATCHES, EPOCHS):
        if hasattr(loader.sampler, "set_epoch"):
            loader.sampler.set_epoch(epoch)
        yield from loader
        end_of_epoch()


def by_steps(optimizer, loader, _):
    def endless():
        while True:
            yield from loader

    batches = endless()
    for _ in optimizer.model.steps(STEPS):
        yield next(batches)


def by_range(optimizer, *_):
    for _ in range(optimizer.model.step, STEPS):
        yield torch.randn(4, 40)


def drawing_after_the_step(optimizer, *_):
    for batch in by_range(optimizer):
        yield batch
        torch.rand(())


def script(job, loop, sampled, losses, kill=None):
    """Train, and crash at `kill`, a (step, place) pair. Add (step, loss, norm) to `losses` after each step."""
    for seed in (torch.manual_seed, random.seed, np.random.seed):
        seed(0)
    net = torch.nn.Sequential(Net(norm=True), torch.nn.Dropout(0.3))
    net.register_buffer("average", torch.zeros(()))
    order = {"sampler": DistributedSampler(Data(), 1, 0)} if sampled else {"shuffle": True}
    loader = StatefulDataLoader(Data(), batch_size=4, **order)
    with job.wrap(torch.optim.AdamW(net.parameters(), 0.01), net, max_grad_norm=1.0) as optimizer:
        scheduler, decay = lr_scheduler.OneCycleLR(optimizer, 0.02, total_steps=STEPS + 1), Total()
        scaler, total = torch.amp.GradScaler("cpu", growth_interval=2, enabled=sampled), Total()
        tracked = {} if loop in (by_range, drawing_after_the_step) else {"loader": loader}
        optimizer.track(scheduler=scheduler, scaler=scaler, total=total, decay=decay, **tracked)

        def reached(place):
            if kill == (step, place):
                raise Killed

        def end_of_epoch():
            decay.value += torch.rand(()).item()

        for batch in loop(optimizer, loader, end_of_epoch):
            step = optimizer.model.step
            optimizer.zero_grad()
            reached("fetched")
            loss = (net(batch) - batch).square().mean() * (1 + decay.value)
            scaler.scale(loss).backward()
            reached("computed")
            scaler.step(optimizer)
            reached("applied")
            scaler.update()
            scheduler.step()
            total.value += loss.item()
            if loop is not by_range:
                net.average += loss.detach()
            losses.add((step, loss.item(), optimizer.grad_norm))
        return net, total.value, scaler.get_scale(), optimizer.param_groups[0]["lr"]


LOOPS = [(by_epochs, True), (by_epochs, False), (by_computed_epochs, True), (by_steps, False), (by_range, False)]


@pytest.mark.parametrize(("form", "place"), pairs(LOOPS, ["fetched", "computed", "applied"]))
def test_script_killed_in_every_step_is_bit_identical(servers, form, place):
    """After a crash in each of nine steps, the weights, losses, norms and tracked state equal a fault-free run."""
    loop, sampled = form
    expected, actual = set(), set()
    reference, *rest = script(Job(servers), loop, sampled, expected)
    job = Job(servers)
    for step in range(STEPS):
        with pytest.raises(Killed):
            script(job, loop, sampled, actual, (step, place))
    for _ in range(2):  # the second time the job has finished already
        net, *others = script(job, loop, sampled, actual)
        assert_equal(net, reference)
        assert others == rest
    assert len(expected) == STEPS
    assert actual == expected


@pytest.mark.parametrize("persistent", [False, True])
@pytest.mark.rotating(1)
def test_a_loader_with_worker_processes_continues_with_the_same_batch(servers, persistent):
    """A shuffling loader with a worker process is restarted twice. All nine steps get their original batches."""

    def run(job, seen, until):
        torch.manual_seed(0)
        net, optimizer, _ = build(job)
        loader = StatefulDataLoader(range(6), batch_size=2, shuffle=True, num_workers=1, persistent_workers=persistent)
        with optimizer:
            optimizer.track(loader=loader)
            for _ in optimizer.epochs(3):
                for batch in loader:
                    seen.add((optimizer.model.step, *batch.tolist()))
                    step_once(net, optimizer, 0)
                    if optimizer.model.step == until:
                        loader.load_state_dict({})  # ends the worker, for which the garbage collector would wait 5 s
                        return

    expected, actual, job = set(), set(), Job(servers)
    run(Job(servers), expected, None)
    for until in (2, 4, None):
        run(job, actual, until)
    assert actual == expected
    assert len(actual) == 9


def test_uneven_accumulation_resumes_only_with_optimizer_enumerate(servers):
    """Five batches form three steps. Resuming raises with the built-in enumerate(), and is exact with the
    optimizer's.
    """

    def run(job, until=None, builtin=False):
        net, optimizer, _ = build(job)
        loader = StatefulDataLoader(range(5))
        with optimizer:
            optimizer.track(loader=loader)
            for _ in optimizer.epochs(2):
                for index, batch in (enumerate if builtin else optimizer.enumerate)(loader):
                    loss_of(net, batch.item()).backward()
                    if index % 2 or index + 1 == len(loader):
                        optimizer.step()
                        optimizer.zero_grad()
                        if optimizer.model.step == until:
                            return net
        return net

    job = Job(servers)
    run(job, until=3, builtin=True)
    with pytest.raises(errors.FailedPrecondition, match=r"optimizer\.enumerate\(loader\)"):
        run(job, builtin=True)
    run(job, until=5)
    assert_equal(run(job), run(Job(servers)))


def test_a_checkpoint_contains_the_tracked_state(servers, tmp_path):
    """A job crashes in step 4 and is copied through a checkpoint. The copy finishes with bit-identical weights."""
    reference, *_ = script(Job(servers), by_epochs, True, set())
    for place in ("computed", "applied"):
        job, copy = Job(servers), Job(servers)
        with pytest.raises(Killed):
            script(job, by_epochs, True, set(), (4, place))
        with paramserver.connect(servers) as client:
            client.save(job.name, tmp_path / "job.safetensors")
            client.load(tmp_path / "job.safetensors", name=copy.name)
        net, *_ = script(copy, by_epochs, True, set())
        assert_equal(net[0], reference[0])


def test_a_loop_that_starts_at_epoch_0_again_is_rejected(servers):
    """A script that loops over `range(EPOCHS)` is killed in epoch 1. After the restart, the error recommends
    `optimizer.epochs`.
    """

    def unmodified(optimizer, loader, _):
        for epoch in range(EPOCHS):
            loader.sampler.set_epoch(epoch)
            yield from loader

    job = Job(servers)
    with pytest.raises(Killed):
        script(job, unmodified, True, set(), (4, "computed"))
    with pytest.raises(errors.FailedPrecondition, match=r"resumes in epoch 1.*set epoch 0.*optimizer.epochs"):
        script(job, unmodified, True, set())


def test_loop_that_cannot_resume_exactly_logs_a_warning(servers, caplog):
    job = Job(servers)
    with pytest.raises(Killed):
        script(job, drawing_after_the_step, False, set(), (4, "applied"))
    script(job, drawing_after_the_step, False, set())
    assert "did not draw the same batch" in caplog.text


def build(job, rank=0, **options):
    net = Net()
    optimizer = job.wrap(torch.optim.SGD(net.parameters(), 0.1), net, rank, **options)
    return net, optimizer, lr_scheduler.ExponentialLR(optimizer, 0.5)


def test_untracked_scheduler_raises_after_a_restart(servers):
    """A job with an untracked scheduler restarts after one step. Its next step raises and recommends tracking the
    scheduler.
    """
    job = Job(servers)
    net, optimizer, _ = build(job)
    with optimizer:
        step_once(net, optimizer, 0)
    net, optimizer, _ = build(job)
    with optimizer, pytest.raises(errors.FailedPrecondition, match=r"schedule would start again.*track\(scheduler"):
        step_once(net, optimizer, 1)


def test_a_worker_that_joins_elastic_training_takes_over_the_schedule(servers):
    """Rank 0 leaves after three steps, and rank 1 takes three more. The weights match one continuous schedule."""
    job, reference = Job(servers, 2), Net()
    for rank, until in ((0, 3), (1, 6)):
        net, optimizer, scheduler = build(job, rank, mode=paramserver.bsp(elastic=True))
        with optimizer:
            optimizer.track(scheduler=scheduler)
            for step in range(optimizer.model.step, until):
                step_once(net, optimizer, step)
                scheduler.step()
    plain = torch.optim.SGD(reference.parameters(), 0.1)
    scheduler = lr_scheduler.ExponentialLR(plain, 0.5)
    for step in range(6):
        step_once(reference, plain, step)
        scheduler.step()
    assert_close(net, reference)


def test_tracking_different_objects_after_a_restart_raises(servers):
    """A job tracks a scheduler, restarts and tracks a different object instead. The error names both objects."""
    job = Job(servers)
    net, optimizer, scheduler = build(job)
    with optimizer:
        optimizer.track(scheduler=scheduler)
        step_once(net, optimizer, 0)
    _, optimizer, _ = build(job)
    with optimizer, pytest.raises(errors.FailedPrecondition, match=r"given total, but .* has stored scheduler"):
        optimizer.track(total=Total())


@pytest.mark.parametrize(
    ("value", "pattern"),
    [(object(), r"\['value'\] is a object, which cannot be stored"), (bytes(1 << 20), "the limit is 1048576")],
    ids=["not plain data", "too large"],
)
def test_unstorable_state_raises_and_nothing_is_applied(servers, value, pattern):
    """An arbitrary object or an oversized value raises in track(), or in the step after it is assigned."""
    net, optimizer, _ = build(Job(servers))
    bad, later = Total(), Total()
    bad.value = value
    with optimizer:
        with pytest.raises(errors.InvalidArgument, match=pattern):
            optimizer.track(total=bad)
        optimizer.track(total=later)
        step_once(net, optimizer, 0)
        later.value = value
        with pytest.raises(errors.InvalidArgument, match=pattern):
            step_once(net, optimizer, 1)
        assert servers_step(optimizer) == 1


def test_loaders_that_a_restart_could_not_restore_are_rejected(servers):
    """An iterator created before track() and a step that fetches no batch each raise."""
    net, optimizer, _ = build(Job(servers))
    with optimizer:
        loader = StatefulDataLoader(Data())
        next(iter(loader))
        optimizer.track(loader=loader)
        with pytest.raises(errors.FailedPrecondition, match=r"iter\(loader\) was called before track"):
            loss_of(net, 0).backward()
        batches = iter(loader)
        next(batches)
        loss_of(net, 0).backward()
        next(batches)
        optimizer.step()
        with pytest.raises(errors.FailedPrecondition, match="fetched no batch"):
            loss_of(net, 1).backward()
    assert type(loader) is StatefulDataLoader
