"""After a restart each step gets the same batch and augmentation as before, or a warning names the cause."""

from __future__ import annotations

import itertools
import random

import numpy as np
import pytest
import torch
from torch.utils.data import DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from tests.adapters.torch.ranks import Job, Net, step_once

STEPS = 6


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return STEPS

    def __getitem__(self, index):
        return index + torch.rand(()) + random.random() + float(np.random.rand())


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        yield from map(Noisy().__getitem__, range(STEPS))


def by_epochs(optimizer, loader, epochs=2):
    for epoch in optimizer.epochs(epochs):
        if isinstance(loader.sampler, DistributedSampler):
            loader.sampler.set_epoch(epoch)
        yield from loader


def batches_of(job, loop, make_loader, stops=()):
    """Return every (step, batch) pair seen by a script that restarts before each step in `stops`."""
    seen = set()
    for stop in (*stops, None):
        for seed in (torch.manual_seed, random.seed, np.random.seed):
            seed(0)
        net, loader = Net(), make_loader()
        with job.wrap(torch.optim.SGD(net.parameters(), 0.1), net) as optimizer:
            optimizer.track(loader=loader)
            for batch in loop(optimizer, loader):
                if optimizer.model.step == stop:
                    break
                seen.add((optimizer.model.step, *batch.tolist()))
                torch.rand(())
                step_once(net, optimizer, 0)
        if loader is not None:
            loader.load_state_dict({})  # ends its workers, for which the garbage collector would wait 5 s each
    return seen


def sampled(**options):
    sampler, generator = DistributedSampler(Noisy(), 1, 0), torch.Generator().manual_seed(1)
    return StatefulDataLoader(Noisy(), 2, sampler=sampler, generator=generator, **options)


LOADERS = {
    "two workers": lambda: sampled(num_workers=2),
    "persistent": lambda: StatefulDataLoader(Noisy(), 2, shuffle=True, num_workers=1, persistent_workers=True),
    "iterable": lambda: StatefulDataLoader(Stream(), 2, num_workers=1),
}


@pytest.mark.parametrize("make_loader", LOADERS.values(), ids=LOADERS)
@pytest.mark.rotating(2)
def test_loader_workers_resume_their_random_augmentation(servers, caplog, make_loader):
    """After two restarts, every step gets the same augmented batch as an uninterrupted, untracked loader."""

    class Untracked:
        epochs = range

    torch.manual_seed(0)
    expected, _ = set(), Net()
    for step, batch in enumerate(by_epochs(Untracked, make_loader())):
        expected.add((step, *batch.tolist()))
        torch.rand(())
    assert batches_of(Job(servers), by_epochs, make_loader, (2, 5)) == expected
    assert "num_workers" not in caplog.text


def test_out_of_order_loader_workers_cause_a_warning(servers, caplog):
    batches_of(Job(servers), lambda *given: by_epochs(*given, 1), lambda: sampled(num_workers=1, in_order=False), [2])
    assert "loader's workers (num_workers) may differ" in caplog.text


@pytest.mark.parametrize("make_loader", [sampled, lambda: StatefulDataLoader(Noisy(), 2, shuffle=True)])
@pytest.mark.rotating(1)
def test_a_finished_run_continues_with_more_epochs(servers, make_loader):
    job = Job(servers)
    resumed = batches_of(job, lambda *given: by_epochs(*given, 1), make_loader) | batches_of(
        job, by_epochs, make_loader
    )
    assert resumed == batches_of(Job(servers), by_epochs, make_loader)


def fetching_after_the_step(optimizer, loader):
    batches = (batch for _ in itertools.count() for batch in loader)
    batch = next(batches)
    for _ in optimizer.model.steps(STEPS):
        yield batch
        batch = next(batches)
        torch.rand(())


def marking_after_the_fetch(optimizer, loader):
    for batch in by_epochs(optimizer, loader):
        optimizer.begin_step()
        yield batch


@pytest.mark.parametrize("loop", [fetching_after_the_step, marking_after_the_fetch])
def test_a_batch_that_is_fetched_between_two_steps_is_fetched_again(servers, caplog, loop):
    assert batches_of(Job(servers), loop, sampled, range(1, STEPS)) == batches_of(Job(servers), loop, sampled)
    assert not caplog.messages


def one_ahead(optimizer, loader):
    batches = iter(loader)
    following = next(batches)
    for _ in optimizer.model.steps(2):
        batch, following = following, next(batches)
        yield batch


def drawing_ahead(optimizer, _):
    following = torch.rand(2)
    for _ in optimizer.model.steps(3):
        batch, following = following, torch.rand(2)
        yield batch


@pytest.mark.parametrize(
    ("loop", "make_loader", "stops"), [(one_ahead, sampled, ()), (drawing_ahead, lambda: None, [2])]
)
def test_a_batch_that_is_fetched_before_the_previous_step_is_reported(servers, caplog, loop, make_loader, stops):
    batches_of(Job(servers), loop, make_loader, stops)
    assert "fetch each step's batches after the previous step()" in caplog.text
