"""A restart that is known to lack state raises before it trains, unless the script passes `exact_resume=False`."""

import itertools

import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import paramserver
from paramserver.errors import FailedPrecondition
from tests.adapters.new_process import new_process
from tests.adapters.torch.ranks import Job, Net, step_once

STEPS, KILLED_AT = 6, 3


@pytest.fixture
def script(one_server, monkeypatch):
    """Return a function that runs a loop as a new process would, and returns the step at which the model ends."""
    job = Job(one_server)

    def run(loop, until=None, ungrouped=False, **options):
        new_process(monkeypatch)
        net = Net()
        sgd = paramserver.sgd(0.1) if ungrouped else torch.optim.SGD(net.parameters(), 0.1)
        with job.wrap(sgd, net.named_parameters() if ungrouped else net, **options) as optimizer:
            assert optimizer.model.rank == 0  # Using the model for something else does not count as reading its step.
            for _ in itertools.islice(loop(optimizer), until):
                step_once(net, optimizer, 0)
            return optimizer.model.step

    return run


def counts_from_0(optimizer):
    return range(STEPS)


def tracks_and_counts_from_0(optimizer):
    optimizer.track(data=torch.Generator())
    for step in range(STEPS):
        optimizer.begin_step()
        yield step


def counts_epochs_from_0(optimizer):
    optimizer.track(loader=(loader := DataLoader(range(2))))
    for _ in range(STEPS // 2):
        yield from loader


def is_prepared_by_accelerate(optimizer):
    from accelerate import Accelerator
    from accelerate.optimizer import AcceleratedOptimizer

    Accelerator(cpu=True)
    AcceleratedOptimizer(optimizer)
    return range(STEPS)


@pytest.mark.parametrize(
    ("loop", "options"),
    [
        (counts_from_0, {}),
        (counts_from_0, {"ungrouped": True}),
        (counts_from_0, {"update_on": "workers"}),
        (counts_from_0, {"mode": paramserver.asp()}),
        (tracks_and_counts_from_0, {}),
        (counts_epochs_from_0, {}),
        pytest.param(is_prepared_by_accelerate, {}, marks=pytest.mark.libraries),
    ],
)
def test_a_loop_that_would_train_finished_steps_again_raises(script, caplog, loop, options):
    """Each restart raises and trains nothing. With exact_resume=False, the loop runs and logs a warning."""
    script(loop, KILLED_AT, **options)
    for _ in range(2):
        with pytest.raises(FailedPrecondition, match=r"would train the finished steps again.*exact_resume=False"):
            script(loop, **options)
    assert script(lambda _: (), **options) == KILLED_AT
    assert script(loop, exact_resume=False, **options) > STEPS
    assert "would train the finished steps again" in caplog.text


def reads_the_step(optimizer):
    return range(optimizer.model.step, STEPS)


def reads_the_step_after_each_step(optimizer):
    optimizer.track(loader=(loader := DataLoader(range(2))))
    while True:
        for batch in loader:
            yield batch
            if optimizer.model.step == STEPS:
                return


def tracks_its_own_counter(optimizer):
    optimizer.track(progress=(progress := {"step": 0}))
    while progress["step"] < STEPS:
        optimizer.begin_step()
        yield
        progress["step"] += 1


def makes_one_pass(optimizer):
    optimizer.track(loader=(loader := DataLoader(range(STEPS))))
    return loader


def advances_its_scheduler(optimizer):
    optimizer.track()
    optimizer.param_groups[0]["initial_lr"] = 0.1
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step), optimizer.model.step - 1)
    for step in optimizer.model.steps(STEPS):
        yield step
        scheduler.step()


@pytest.mark.parametrize(
    "loop",
    [reads_the_step, reads_the_step_after_each_step, tracks_its_own_counter, makes_one_pass, advances_its_scheduler],
)
def test_a_loop_that_knows_its_position_resumes(script, loop):
    script(loop, KILLED_AT)
    assert script(loop) == STEPS


@pytest.mark.parametrize("ungrouped", [False, True])
def test_a_schedule_that_would_start_again_raises(script, ungrouped):
    """The script tracks nothing, or with parameter groups it calls track() but omits the scheduler."""

    def loop(optimizer):
        scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
        if not ungrouped:
            optimizer.track()
        for step in optimizer.model.steps(STEPS):
            yield step
            scheduler.step()

    script(loop, KILLED_AT, ungrouped)
    with pytest.raises(FailedPrecondition, match="schedule would start again"):
        script(loop, None, ungrouped)
    assert script(loop, None, ungrouped, exact_resume=False) == STEPS


def test_objects_without_a_stored_state_raise_at_every_restart(script):
    """A run adds track() after three steps. A rejected restart must not store the new objects for the next one."""

    def loop(optimizer):
        optimizer.track(data=torch.Generator())
        return optimizer.model.steps(STEPS)

    script(reads_the_step, KILLED_AT)
    for _ in range(2):
        with pytest.raises(FailedPrecondition, match="no tracked state: data would start from the beginning"):
            script(loop)
    script(loop, 1, exact_resume=False)
    assert script(loop) == STEPS
