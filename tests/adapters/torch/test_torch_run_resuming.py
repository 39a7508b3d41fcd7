"""What `Run` restores besides modules and loaders, how it treats changes, and what it reports after a restart."""

from __future__ import annotations

import collections
import contextlib
import logging
import random
import signal
import uuid

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.optim import lr_scheduler

from paramserver import errors
from paramserver.torch import Run
from paramserver.worker.adapters.pytorch.run.loop import progress
from paramserver.worker.adapters.pytorch.run.state import witness
from tests.adapters import devices
from tests.adapters.torch.runs import digest

Transition = collections.namedtuple("Transition", "state reward")


@pytest.fixture
def start(one_server):
    """Opens the same run at each call."""
    name = uuid.uuid4().hex
    return lambda **objects: Run(name, servers=one_server, **objects)


def linear(kind=torch.optim.SGD, **settings):
    torch.manual_seed(0)
    net = nn.Linear(4, 1)
    return {"net": net, "optimizer": kind(net.parameters(), **{"lr": 0.1} | settings)}


def take_step(net, optimizer, scheduler=None, inputs=None):
    optimizer.zero_grad()
    net(torch.ones(4) if inputs is None else inputs).square().mean().backward()
    optimizer.step()
    if scheduler is not None:
        scheduler.step()


def complete(start, job, steps, **options):
    with start(**job, **options) as run:
        for _ in run.steps(steps):
            take_step(**job)
    return job


def test_values_in_a_dict_are_restored_in_place_but_a_replaced_batch_does_not_overwrite_the_data(start):
    for steps in (3, 5):
        rows, count, losses = torch.arange(10.0), torch.zeros(()), []
        nested = collections.defaultdict(lambda: collections.defaultdict(int))
        state = {"count": count, "losses": losses, "nested": nested, "batch": rows[:1]}
        with start(state=state) as run:
            for step in run.steps(steps):
                count.add_(1)
                losses.append(int(state["batch"]))
                nested["seen"][step] += 1
                state["batch"] = rows[step + 1 : step + 2]
    assert (int(count), losses, nested["seen"]) == (5, [0, 1, 2, 3, 4], dict.fromkeys(range(5), 1))
    assert rows.tolist() == list(range(10))


class Replay:
    def __init__(self):
        self.memory, self.rng, self.seen = collections.deque(maxlen=80), np.random.default_rng(0), np.zeros(3)
        self.sample_size, self.on_full = 4, print

    def push(self, state):
        self.memory.append(Transition(state, self.rng.random()))
        self.seen += 1

    def sample(self):
        return [self.memory[at] for at in self.rng.integers(len(self.memory), size=self.sample_size)]


def test_a_home_made_replay_buffer_is_passed_like_any_object(start):
    def drawn(steps, replay):
        for step in steps:
            replay.push(torch.full((2,), step))
            last = [(one.state.tolist(), one.reward) for one in replay.sample()]
        return last, replay.seen.tolist()

    for steps in (100, 110):
        with start(replay=(replay := Replay())) as run:
            result = drawn(run.steps(steps), replay)
    assert result == drawn(range(110), Replay())
    assert type(replay.memory[0]) is Transition


def test_a_sparse_tensor_is_rejected_in_the_first_step(start):
    (replay := Replay()).odd = torch.ones(2).to_sparse()
    with pytest.raises(errors.InvalidArgument, match="'odd'"), start(replay=replay, every=1000) as run:
        [pytest.fail("the second step began") for step in run.steps(9) if step]


def test_an_object_that_was_not_passed_is_named_in_the_first_job(start, caplog):
    job, replay, rng, log = linear(), Replay(), random.Random(0), []
    with start(**job) as run:
        for _ in run.steps(3):
            replay.push(rng.random())
            take_step(**job)
            log.append(0)
    assert "a restart would reset replay, rng, which" in caplog.text


def test_a_counter_that_a_helper_function_changes_is_named_in_the_first_job(start, caplog):
    job, steps_done = linear(), 0

    def select_action():
        nonlocal steps_done
        steps_done += 1

    with start(**job) as run:
        for _ in run.steps(3):
            select_action()
    assert "a restart would reset steps_done, which" in caplog.text


class Versioned(nn.Linear):
    _version = 2

    def _load_from_state_dict(self, state, prefix, metadata, *others):
        assert metadata["version"] == 2
        super()._load_from_state_dict(state, prefix, metadata, *others)


@pytest.mark.parametrize("holder", [lambda net: net, lambda net: {"net": net}], ids=["module", "within a dict"])
def test_layers_receive_their_version(start, holder):
    with start(net=holder(first := nn.Sequential(Versioned(2, 2)))) as run:
        list(run.steps(1))
    start(net=holder(second := nn.Sequential(Versioned(2, 2)))).close()
    assert digest(second.parameters()) == digest(first.parameters())


@pytest.mark.parametrize("width", [4, 1500], ids=["small", "large"])
def test_frozen_layers_without_a_seed_are_restored(start, width):
    layers = []
    for steps in (1, 2):
        job = linear()
        torch.seed()
        layers.append(nn.Linear(width, width).requires_grad_(False))
        with start(**job, target=layers[-1]) as run:
            list(run.steps(steps))
    assert digest(layers[0].parameters()) == digest(layers[1].parameters())


def cosine(period, rate=0.1):
    job = linear(lr=rate)
    return job | {"scheduler": lr_scheduler.CosineAnnealingLR(job["optimizer"], period)}


def plateau(rate):
    job = linear(lr=rate)
    return job | {"scheduler": lr_scheduler.ReduceLROnPlateau(job["optimizer"], patience=0)}


@pytest.mark.parametrize(("changed", "message"), [((9,), "T_max=10, but now has T_max=9"), ((10, 0.5), "lr=0.1")])
def test_another_schedule_is_rejected_by_name_and_then_applied(start, changed, message):
    """After the change, the rate is the one that the new schedule has at that step. It then counts as the set-up."""
    complete(start, cosine(10), 6)
    with pytest.raises(errors.SpecMismatch, match=f"{message}.*accept_changes=True"):
        start(**cosine(*changed))
    complete(start, cosine(*changed), 7, accept_changes=True)
    job, expected = complete(start, cosine(*changed), 8), cosine(*changed)
    for _ in range(8):
        take_step(**expected)
    assert job["optimizer"].param_groups[0]["lr"] == expected["optimizer"].param_groups[0]["lr"]


def test_more_steps_with_a_longer_schedule_need_no_argument(start):
    complete(start, cosine(10), 10)
    assert complete(start, cosine(30), 15)["optimizer"].param_groups[0]["lr"] == pytest.approx(0.05)


def test_another_rate_keeps_the_decay_of_a_plateau_scheduler(start):
    with start(**(job := plateau(0.1))) as run:
        for _ in run.steps(2):
            job["scheduler"].step(1.0)
    start(**(job := plateau(0.5)), accept_changes=True).close()
    assert job["optimizer"].param_groups[0]["lr"] == pytest.approx(0.05)


def test_an_optimizer_over_fewer_parameters_keeps_their_state(start):
    before, job = complete(start, linear(torch.optim.Adam), 3), linear()
    job["net"].weight.requires_grad_(False)
    job["optimizer"] = torch.optim.Adam([job["net"].bias], lr=0.1)
    with pytest.raises(errors.SpecMismatch, match=r"other parameters.*accept_changes=True"):
        start(**job)
    start(**job, extra={}, accept_changes=True).close()
    assert not job["net"].weight.requires_grad
    torch.testing.assert_close(job["optimizer"].state[job["net"].bias], before["optimizer"].state[before["net"].bias])


def test_a_change_to_an_optimizer_within_an_object_is_rejected_and_then_applied(start):
    """Like PyTorch's tutorial, the object uses `get_state_dict`, which would make a new optimizer take a step."""

    class AppState:
        def __init__(self, rate):
            vars(self).update(linear(torch.optim.Adam, lr=rate))

        def state_dict(self):
            return dict(zip(("net", "optimizer"), get_state_dict(self.net, self.optimizer), strict=True))

        def load_state_dict(self, state):
            set_state_dict(self.net, self.optimizer, model_state_dict=state["net"], optim_state_dict=state["optimizer"])

    with start(app=(app := AppState(0.1))) as run:
        for _ in run.steps(2):
            take_step(**vars(app))
    with pytest.raises(errors.SpecMismatch, match=r"group 0 of app was created with lr=0\.1"):
        start(app=AppState(0.5))
    start(app=(app := AppState(0.5)), accept_changes=True).close()
    assert (app.optimizer.param_groups[0]["lr"], app.optimizer.state[app.net.bias]["step"]) == (0.5, 2)


def test_a_changed_constant_in_a_dict_is_reported_or_applied(start, caplog):
    with start(state={"clip": 1.0}) as run:
        list(run.steps(1))
    start(state=(restored := {"clip": 2.0})).close()
    start(state=(applied := {"clip": 2.0}), accept_changes=True).close()
    assert (restored, applied) == ({"clip": 1.0}, {"clip": 2.0})
    assert "clip=1.0, but now has clip=2.0; the stored value is restored" in caplog.text


def test_a_repeated_notebook_cell_takes_over_from_its_previous_run(start):
    """The cell keeps its objects, whose rate has decayed. The first run can no longer train."""
    job = cosine(10)
    old = start(**job)
    for _ in old.steps(3):
        take_step(**job)
    with start(**job) as new:
        assert new.step == 3
        with pytest.raises(errors.RankTaken, match="this process"):
            next(old.steps(5))


def test_sigterm_is_obeyed_after_the_script_has_replaced_its_optimizer(start, caplog):
    def switch(run):
        for step in run.steps(9):
            job["optimizer"] = torch.optim.Adam(job["net"].parameters()) if step == 2 else job["optimizer"]
            take_step(**job)
            if step == 4:
                signal.raise_signal(signal.SIGTERM)

    with start(**(job := linear()), exact_resume=False) as run, pytest.raises(SystemExit):
        switch(run)
    assert (run.durable_step, "Adam was not passed to Run" in caplog.text) == (5, True)


def test_a_run_that_stores_nothing_says_so(start, caplog, monkeypatch, exit_failures):
    with start(**(job := linear())):
        take_step(**job)
    assert "has stored nothing, because the script uses none of" in exit_failures()[0]
    monkeypatch.setattr(progress, "QUIET_S", 0)
    with start(**job) as run:
        for _ in run.epochs(1):
            [take_step(**job) for _ in range(6)]
    assert "cannot store its progress since step 0, because it sees no loader" in caplog.text


def resume_with(start, caplog, inputs, rate=lambda step: 0.1):
    """Fail in step 3, and return the warnings of a second job. `inputs` and `rate` get the steps of this process."""
    for crash in (3, None):
        caplog.clear()
        job = linear()
        job["net"].to(devices.DEVICE)
        with start(**job, every=2, exact_resume=False) as run, contextlib.suppress(KeyboardInterrupt):
            for own, step in enumerate(run.steps(4)):
                job["optimizer"].param_groups[0]["lr"] = rate(own)
                take_step(**job, inputs=inputs(own).to(devices.DEVICE))
                if step == crash:
                    run.flush()
                    raise KeyboardInterrupt
    return [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING and "differs" in one.msg]


@pytest.mark.cuda
@pytest.mark.parametrize(
    ("job", "difference"),
    [
        (
            {"inputs": lambda own: torch.full((4,), own + 1.0)},
            "the gradients of net, the change of the weights of net;",
        ),
        ({"inputs": lambda own: torch.rand(own + 4)[:4]}, "the random state of PyTorch;"),
        (
            {"inputs": lambda own: torch.ones(4), "rate": lambda own: 0.1 / (own + 1)},
            "optimizer (0.1 instead of 0.0333",
        ),
    ],
)
def test_the_first_step_after_a_restart_names_what_differs(start, caplog, monkeypatch, job, difference):
    monkeypatch.setattr(witness, "WAIT_S", 60)
    (warning,) = resume_with(start, caplog, **job)
    assert difference in warning


@pytest.mark.cuda
def test_rounding_counts_as_a_difference_only_on_the_cpu(start, caplog, monkeypatch):
    monkeypatch.setattr(witness, "WAIT_S", 60)
    warnings = resume_with(start, caplog, lambda own: torch.full((4,), 1 + own * 1e-3), rate=lambda own: 0.01)
    assert len(warnings) == (torch.device(devices.DEVICE).type == "cpu")
