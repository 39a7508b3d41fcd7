"""The training loops of generated jobs. Each runs with a `Run`, or as plain PyTorch with `WithoutRun`."""

from __future__ import annotations

import itertools

from tests.adapters.frameworks.grammar.data import set_epoch

BATCHES = 4


class WithoutRun:
    step = 0
    steps = epochs = staticmethod(lambda count: range(count))
    enumerate = staticmethod(enumerate)

    def boundary(self, last=False):
        pass


def endless(loader, first=0):
    for epoch in itertools.count(first):
        set_epoch(loader, epoch)
        yield from loader


def epochs(run, job, count):
    for epoch in run.epochs(count):
        job.begin_epoch(epoch)
        for batch in job.loader:
            job.step(batch)
        job.end_epoch()


def run_enumerate(run, job, count):
    for epoch in run.epochs(count):
        job.begin_epoch(epoch)
        for index, batch in run.enumerate(job.loader):
            job.step(batch + index)
        job.end_epoch()


def run_enumerate_with_break(run, job, count):
    for epoch in run.epochs(count):
        job.begin_epoch(epoch)
        for index, batch in run.enumerate(job.loader):
            job.step(batch)
            if index == 2:
                break
        job.end_epoch()


def builtin_enumerate(run, job, count):
    for epoch in run.epochs(count):
        job.begin_epoch(epoch)
        for index, batch in enumerate(job.loader):
            job.step(batch + index)


def islice(run, job, count):
    for epoch in run.epochs(count):
        job.begin_epoch(epoch)
        for batch in itertools.islice(job.loader, 3):
            job.step(batch)
        job.end_epoch()


def next_in_range(run, job, count):
    for epoch in run.epochs(count):
        job.begin_epoch(epoch)
        batches = iter(job.loader)
        for _ in range(BATCHES):
            job.step(next(batches))


def next_until_exhausted(run, job, count):
    for epoch in run.epochs(count):
        job.begin_epoch(epoch)
        batches = iter(job.loader)
        while (batch := next(batches, None)) is not None:
            job.step(batch)


def epochs_of_a_stream(run, job, count):
    batches = endless(job.loader, max(job.state["batches"] - 1, 0) // BATCHES)
    for _ in run.epochs(count):
        for _ in range(3):
            job.step(next(batches))
        job.end_epoch()


def two_passes(run, job, count):
    for epoch in run.epochs(count):
        job.begin_epoch(epoch)
        for _ in range(2):
            for batch in job.loader:
                job.step(batch)


def two_stages(run, job, count):
    for end in (1, count):
        for epoch in run.epochs(end) if end == 1 or not isinstance(run, WithoutRun) else range(1, count):
            job.begin_epoch(epoch)
            for batch in job.loader:
                job.step(batch)
        if end == 1:
            job.halve_weights()


def steps(run, job, count):
    batches = endless(job.loader, run.step // BATCHES)
    for _ in run.steps(count * BATCHES):
        job.step(next(batches))


def steps_with_except(run, job, count):
    batches = iter(job.loader)
    for _ in run.steps(count * BATCHES):
        try:
            batch = next(batches)
        except StopIteration:
            batches = iter(job.loader)
            batch = next(batches)
        job.step(batch)


def cycle(run, job, count):
    batches = itertools.cycle(job.loader)
    for _ in run.steps(count * BATCHES):
        job.step(next(batches))


def marked(run, job, count):
    batches = endless(job.loader, run.step // BATCHES)
    while job.state["batches"] < count * BATCHES:
        run.boundary()
        job.step(next(batches))
    run.boundary(last=True)


def marked_epochs(run, job, count):
    for epoch in run.epochs(count):
        job.begin_epoch(epoch)
        batches = iter(job.loader)
        for _ in range(run.step % BATCHES, BATCHES):
            run.boundary()
            job.step(next(batches))


LOOPS = {
    loop.__name__: loop
    for loop in (
        *(epochs, run_enumerate, run_enumerate_with_break, builtin_enumerate, islice, next_in_range),
        *(next_until_exhausted, epochs_of_a_stream, two_passes, two_stages),
        *(steps, steps_with_except, cycle, marked, marked_epochs),
    )
}
