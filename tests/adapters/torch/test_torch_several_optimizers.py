"""A loop with several optimizers resumes exactly after any interruption, or raises an error that explains why not."""

from __future__ import annotations

import contextlib

import pytest
import torch
from torch import nn
from torchdata.stateful_dataloader import StatefulDataLoader

import paramserver
from paramserver import errors
from tests.adapters.torch.ranks import Job, Net, assert_equal, loss_of, step_once

ITERATIONS = 4


class Killed(Exception):
    pass


def layers(seed, *sizes):
    """Return a two-layer network with seeded random weights."""
    net = nn.Sequential(nn.Linear(*sizes[:2]), nn.BatchNorm1d(sizes[1]), nn.Tanh(), nn.Linear(*sizes[1:]))
    rng = torch.Generator().manual_seed(seed)
    for parameter in net.parameters():
        parameter.data = torch.randn(parameter.shape, generator=rng) / 4
    return net


def gan(jobs, tracked, loop, losses, kill=None, critic_steps=1, rank=0):
    """Train a GAN, and return its networks. `tracked` lists the optimizers that call track().

    `kill` is the (iteration, place) of a crash. The place is the index of a critic step, or "end" for the generator's
    step.
    """
    nets = {"generator": layers(0, 4, 64, 32), "critic": layers(1, 32, 64, 1)}
    generator, critic = nets.values()
    rng = torch.Generator().manual_seed(rank)
    loader = StatefulDataLoader(torch.randn(16, 32, generator=rng), batch_size=8)
    with contextlib.ExitStack() as stack:
        optimizers = {
            name: stack.enter_context(job.wrap(torch.optim.Adam(net.parameters(), 0.01), net, rank))
            for job, (name, net) in zip(jobs, nets.items(), strict=True)
        }
        schedulers = {
            name: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8) for name, optimizer in optimizers.items()
        }
        if len(tracked) == 1:
            optimizers[tracked[0]].track(loader=loader, draw=rng, **schedulers)
        else:
            optimizers[tracked[0]].track(scheduler=schedulers[tracked[0]], draw=rng)
            optimizers[tracked[1]].track(scheduler=schedulers[tracked[1]], loader=loader)
        for real in loop(optimizers, loader):
            iteration = optimizers["generator"].model.step

            def reached(place, iteration=iteration):
                if kill == (iteration, place):
                    raise Killed

            for count in range(critic_steps):
                fake = generator(torch.randn(8, 4, generator=rng))
                critic.zero_grad()
                (critic(fake.detach()).sigmoid() - critic(real).sigmoid()).mean().backward()
                optimizers["critic"].step()
                reached(count)
            generator.zero_grad()
            loss = -critic(fake).sigmoid().mean()
            loss.backward()
            optimizers["generator"].step()
            reached("end")
            for scheduler in schedulers.values():
                scheduler.step()
            losses.add((iteration, loss.item()))
        assert [optimizer.model.step for optimizer in optimizers.values()] == [ITERATIONS, ITERATIONS * critic_steps]
    return nn.ModuleDict(nets)


def by_epochs(optimizers, loader):
    for _ in optimizers["generator"].epochs(ITERATIONS // 2):
        yield from loader


def by_steps(optimizers, loader):
    batches = (batch for _ in range(ITERATIONS) for batch in loader)
    for _ in optimizers["generator"].model.steps(ITERATIONS):
        yield next(batches)


@pytest.mark.parametrize(
    ("tracked", "loop", "critic_steps"),
    [
        (["generator"], by_epochs, 1),
        pytest.param(["critic"], by_steps, 1, marks=pytest.mark.long),
        pytest.param(["critic", "generator"], by_epochs, 1, marks=pytest.mark.long),
        (["generator", "critic"], by_steps, 2),
    ],
)
@pytest.mark.rotating(1)
def test_gan_is_bit_identical_after_a_kill_at_each_optimizer_step(servers, caplog, tracked, loop, critic_steps):
    """A GAN crashes after every critic and generator step of two iterations. Its weights and losses are unchanged."""
    expected, losses, jobs = set(), set(), (Job(servers), Job(servers))
    reference = gan((Job(servers), Job(servers)), tracked, loop, expected, None, critic_steps)
    for iteration in range(2):
        for place in (*range(critic_steps), "end"):
            with pytest.raises(Killed):
                gan(jobs, tracked, loop, losses, (iteration, place), critic_steps)
    assert_equal(gan(jobs, tracked, loop, losses, None, critic_steps), reference)
    assert losses == expected
    assert all("its weights are gone" in one or "more than once per iteration" in one for one in caplog.messages)
    assert bool(caplog.messages) == (critic_steps > 1)


def test_one_rank_restarts_between_the_two_steps_while_the_other_waits(servers):
    """Rank 1 crashes between the critic's and the generator's step. The final weights are bit-identical."""

    def run(kill):
        jobs = Job(servers, 2), Job(servers, 2)

        def train(rank):
            if rank and kill:
                with pytest.raises(Killed):
                    gan(jobs, ["generator"], by_steps, set(), kill, rank=rank)
            return gan(jobs, ["generator"], by_steps, set(), rank=rank)

        return jobs[0].run(train)[1]

    assert_equal(run((2, 0)), run(None))


def build(job, **options):
    net = Net()
    return net, job.wrap(torch.optim.SGD(net.parameters(), 0.1), net, **options)


def test_an_optimizer_that_is_created_after_track_resumes_too(servers):
    """A second optimizer, created after track(), resumes exactly. Replacing its model with a new one raises."""

    def run(jobs, kill=None):
        last, tracked = build(jobs[0])
        with tracked:
            tracked.track()
            first, other = build(jobs[1])
            with other:
                for step in tracked.model.steps(3):
                    step_once(first, other, step)
                    other.param_groups[0]["lr"] /= 2
                    if step == kill:
                        break
                    step_once(last, tracked, step)
        return first

    jobs = Job(servers), Job(servers)
    run(jobs, kill=1)
    assert_equal(run(jobs), run((Job(servers), Job(servers))))
    with pytest.raises(errors.FailedPrecondition, match=r"out of step: .* is at step 0, but was at step 3"):
        run((jobs[0], Job(servers)))


def without_a_beginning(first, second, _):
    first()


def tracked_steps_twice(first, second, batches):
    next(batches), first(), first()


def a_batch_for_each(first, second, batches):
    for _ in range(2):
        next(batches), first(), next(batches), second()


@pytest.mark.parametrize("loop", [without_a_beginning, tracked_steps_twice, a_batch_for_each])
def test_loop_without_clear_iteration_boundaries_is_rejected(servers, loop):
    (net, optimizer), (second, other) = build(Job(servers)), build(Job(servers))
    loader = StatefulDataLoader(range(9))
    with optimizer, other:
        optimizer.track(loader=loader)
        with pytest.raises(errors.FailedPrecondition, match=r"several optimizers.*optimizer that steps last"):
            loop(lambda: step_once(net, optimizer, 0), lambda: step_once(second, other, 0), iter(loader))


def test_gradients_that_a_restart_would_lose_are_reported(servers, caplog):
    """The second optimizer accumulates gradients across two tracked steps, which logs a warning."""
    (net, optimizer), (second, other) = build(Job(servers)), build(Job(servers))
    with optimizer, other:
        optimizer.track()
        for step in optimizer.model.steps(2):
            loss_of(second, step).backward()
            step_once(net, optimizer, step)
        other.step()
    assert "with gradients of an earlier iteration" in caplog.text


def test_separately_tracked_optimizers_cannot_alternate(servers):
    """Two optimizers each call `track()` and take a step. Stepping the first optimizer again raises."""
    net, optimizer = build(Job(servers))
    with optimizer:
        optimizer.track()
        step_once(net, optimizer, 0)
        second, other = build(Job(servers))
        with other:
            other.track()
            step_once(second, other, 0)
            with pytest.raises(errors.FailedPrecondition, match="tracked separately"):
                step_once(net, optimizer, 1)


def test_elastic_training_is_rejected(servers):
    (_, optimizer), (_, other) = build(Job(servers)), build(Job(servers), mode=paramserver.bsp(elastic=True))
    with optimizer, other, pytest.raises(errors.FailedPrecondition, match="several optimizers in elastic training"):
        optimizer.track()


def test_the_original_optimizer_cannot_be_stepped_while_it_is_wrapped(servers):
    """Stepping the original SGD optimizer raises and leaves the weights unchanged. It works again after the wrapper
    is closed.
    """
    net = Net()
    original = torch.optim.SGD(net.parameters(), 0.1)
    with Job(servers).wrap(original, net):
        with pytest.raises(errors.FailedPrecondition, match=r"original SGD optimizer.*DistributedOptimizer"):
            step_once(net, original, 0)
        assert_equal(net, Net())
    step_once(net, original, 0)
