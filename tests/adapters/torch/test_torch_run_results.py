"""A restart checks the result of its first step, and the first job names the state that it cannot store (J8)."""

from __future__ import annotations

import argparse
import contextlib
import copy
import datetime
import logging
import multiprocessing
import pathlib
import signal
import uuid

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from paramserver import errors
from paramserver.torch import Run
from paramserver.worker.adapters.pytorch.run.state import results, witness
from paramserver.worker.adapters.pytorch.run.state.gradients import Gradients


@pytest.fixture
def start(one_server, monkeypatch):
    """Opens the same run at each call."""
    name = uuid.uuid4().hex
    monkeypatch.setattr(witness, "WAIT_S", 60)
    monkeypatch.setenv("PARAMSERVER_GRACE_S", "1e6")
    return lambda **objects: Run(name, servers=one_server, **objects)


def linear():
    torch.manual_seed(0)
    net = nn.Linear(4, 1)
    return {"net": net, "optimizer": torch.optim.SGD(net.parameters(), lr=0.1)}


def take_step(net, optimizer, target=0.0):
    optimizer.zero_grad()
    (net(torch.ones(4)) - target).square().mean().backward()
    optimizer.step()


def warnings(caplog):
    found = (one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING)
    return [one for one in found if "resumes at step" not in one and "received SIG" not in one]


def preempt(start, target):
    """Send SIGTERM in step 2, and return the run."""
    with start(**(job := linear()), every=100) as run, contextlib.suppress(SystemExit):
        for step in run.steps(9):
            take_step(**job, target=target)
            if step == 2:
                signal.raise_signal(signal.SIGTERM)
    return run


@pytest.mark.parametrize("target", [0.0, 1.0])
def test_a_version_from_a_signal_reveals_a_value_that_affects_only_the_loss(start, caplog, target):
    run = preempt(start, 0.0)
    assert (run.step, run.durable_step, preempt(start, target).step) == (4, 3, 9)
    assert ["step 3 on rank 0" in one and "the gradients of net" in one for one in warnings(caplog)] == [True] * int(
        target
    )


def test_a_signal_costs_no_further_step_if_the_grace_period_is_short(start, monkeypatch):
    monkeypatch.setenv("PARAMSERVER_GRACE_S", "1e-6")
    run = preempt(start, 0.0)
    assert (run.step, run.durable_step) == (3, 3)


@pytest.mark.parametrize(("event", "stored"), [("error", 3), ("break", 4), ("flush", 4), ("end", 4)])
def test_the_step_after_a_signal_cannot_lose_a_version(start, event, stored):
    with start(**(job := linear()), every=100) as run:
        with contextlib.suppress(InterruptedError):
            for step in run.steps(4 if event == "end" else 5):
                take_step(**job)
                if step == 2:
                    signal.raise_signal(signal.SIGUSR1)
                if step == 3 and event == "flush":
                    run.flush()
                if (step, event) == (3, "break"):
                    break
                if step == 4 or (step, event) == (3, "error"):
                    raise InterruptedError
        assert run.durable_step == stored


def summary(error, cpu):
    """Summarize a step of Adam on a network whose first bias has a gradient of rounding errors alone."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(64, 64), nn.BatchNorm1d(64), nn.Linear(64, 8))
    optimizer = torch.optim.Adam(net.parameters(), eps=1e-30)
    with contextlib.closing(Gradients({f"net.{key}": one for key, one in net.named_parameters()}, [optimizer])) as seen:
        for last in [False] * 5 + [True]:
            result = results.Result(seen)
            optimizer.zero_grad()
            net(torch.randn(32, 64)).square().mean().backward()
            for one in net.parameters() if last else ():
                one.grad *= 1 + error * torch.randn_like(one)
            net[0].bias.grad *= -1 if error and last else 1
            optimizer.step()
        result.stepped(optimizer)
    return [one | {"cpu": cpu} for one in result.summary().values()]


@pytest.mark.parametrize(
    ("cpu", "tolerated", "reported"), [(["AVX2", 1], 0, 1e-6), (["AVX2", 8], 1e-6, 1e-2), (None, 1e-2, 0.3)]
)
def test_the_tolerance_depends_on_the_arithmetic(cpu, tolerated, reported):
    before = summary(0, cpu)
    assert list(map(results.agree, before, summary(tolerated, cpu), strict=False)) == [True, True]
    assert list(map(results.agree, before, summary(reported, cpu), strict=False)) == [False, False]


@pytest.mark.parametrize(("gradient", "change", "reported"), [(1.001, 1.1, False), (1.001, 2, True), (1, 1.1, True)])
def test_an_optimizer_may_magnify_the_rounding_of_its_gradients(gradient, change, reported):
    def seen(*values):
        entries = ({"cpu": None, "digest": str(one), "sums": {"weight": [0, one]}} for one in values)
        return dict(zip((results.GRADIENTS, results.CHANGE), entries, strict=True))

    assert witness._differences(seen(1, 1), seen(gradient, change)) == [results.CHANGE] * reported


def test_a_module_or_tensor_that_the_loop_updates_is_named_even_if_that_is_rare(start, caplog):
    job = linear()
    target, mean, shadow = copy.deepcopy(job["net"]), torch.zeros(()), {"bias": torch.zeros(1)}
    with start(**job, every=100) as run:
        for step in run.steps(40):
            take_step(**job)
            mean.add_(1)
            shadow["bias"].add_(1)
            if step == 20:
                target.load_state_dict(job["net"].state_dict())
            target(torch.ones(4))
    assert [one.partition(", which")[0] for one in warnings(caplog)] == [
        "a restart would reset mean, shadow",
        "a restart would reset target",
    ]


def test_views_constants_and_refilled_buffers_are_not_named(start, caplog):
    job = linear()
    teacher, wrapper, view = nn.Linear(4, 1), nn.Sequential(job["net"]), job["net"].weight.data
    previous = nn.Linear(4, 1)
    static, rollout, losses = torch.zeros(4), torch.zeros(3), torch.zeros(9)
    with start(**job) as run:
        for step in run.steps(9):
            static.copy_(torch.randn(4))
            previous.load_state_dict(job["net"].state_dict())
            for at in range(3):
                rollout[at] = float(torch.rand(()))
            losses[step] = wrapper(static).item() + view.sum()
            take_step(**job, target=teacher(static) + previous(static) + rollout.sum())
    assert warnings(caplog) == []


class Holder:
    def __init__(self, **attributes):
        vars(self).update(attributes)


ODD = [
    nn.Linear(1, 1),
    pathlib.Path("b"),
    len,
    torch.float16,
    datetime.date.min,
    signal.SIGINT,
    iter([]),
    {len},
    {len: 1},
]


@pytest.mark.parametrize("value", ODD, ids=lambda one: type(one).__name__)
@pytest.mark.parametrize("kind", [Holder, argparse.Namespace])
@pytest.mark.each_value
def test_a_value_that_a_restart_cannot_create_is_named_and_stops_neither_job(tmp_path, caplog, value, kind):
    for steps in (2, 4):
        holder = kind(late=None, count=0, device=torch.device("cpu"))
        with Run("job", storage=tmp_path, holder=holder, exact_resume=False) as run:
            for _ in run.steps(steps):
                holder.late, holder.count = value, holder.count + 1
    assert (caplog.text.count("'late' of holder is a"), holder.count, "device" in caplog.text) == (2, 4, False)


def test_a_replaced_memory_map_is_named_and_a_state_dict_then_continues_the_run(start, caplog, tmp_path):
    class WithStateDict(Holder):
        state_dict = load_state_dict = dict

    (path := tmp_path / "shard").write_bytes(b"abc")
    with start(reader=(reader := Holder(shard=np.memmap(path, mode="r"), count=0)), exact_resume=False) as run:
        for step in run.steps(2):
            reader.shard, reader.count = np.memmap(path, mode="r") if step else reader.shard, step
    start(reader=(reader := WithStateDict(shard=None, count=0)), exact_resume=False).close()
    first, second = warnings(caplog)
    assert ("'shard' of reader is a new memmap" in first, "is not restored" in second, reader.count) == (True, True, 1)


def test_a_file_without_a_position_is_rejected_and_a_pipe_is_named(start, caplog):
    with open(__file__) as file, start(reader=Holder(file=file)) as run:
        with pytest.raises(errors.InvalidArgument, match=r"reader cannot report its position.*readline"):
            [next(file) for _ in run.steps(2)]
    start(envs=Holder(pipes=multiprocessing.Pipe())).close()
    assert "'pipes[0]' of envs is a Connection" in caplog.text


def test_new_lists_and_strings_are_reported_or_applied_but_drawn_values_are_not(start, caplog):
    def holder(stages, directory):
        generator = np.random.default_rng()
        return Holder(stages=stages, directory=directory, rng=generator, order=generator.permutation(20).tolist())

    with start(plan=(first := holder([10, 20], "old"))) as run:
        list(run.steps(1))
    start(plan=(restored := holder([30], "new"))).close()
    assert [one.partition(";")[0] for one in warnings(caplog)] == [
        "plan was created with stages=[10, 20], but now has stages=[30]",
        "plan was created with directory='old', but now has directory='new'",
    ]
    start(plan=(applied := holder([30], "new")), accept_changes=True).close()
    assert (restored.stages, restored.directory, applied.stages, applied.directory) == ([10, 20], "old", [30], "new")
    assert (applied.order, applied.rng.random()) == (first.order, first.rng.random())


def test_epochs_take_a_start_like_range_and_enumerate_has_a_length(start):
    seen = []
    for crash in ((2, 1), None):
        job, loader = linear(), DataLoader(range(3))
        with start(**job, loader=loader, every=1) as run, contextlib.suppress(InterruptedError):
            for first, stop in ((1, 3), (3, 4)):
                for epoch in run.epochs(first, stop):
                    batches = run.enumerate(loader)
                    assert len(batches) == 3
                    for index, _ in batches:
                        if (epoch, index) == crash:
                            run.flush()
                            raise InterruptedError
                        take_step(**job)
                        seen.append((epoch, index))
    assert seen == [(epoch, index) for epoch in range(1, 4) for index in range(3)]
