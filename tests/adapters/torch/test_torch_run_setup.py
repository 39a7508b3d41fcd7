"""A restart neither skips a module's set-up nor silently replaces a setting of the script (J5, J8 and J9)."""

from __future__ import annotations

from datetime import UTC, date, datetime
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.distributions import Normal
from torch.optim import lr_scheduler

from paramserver import errors
from paramserver.torch import Run
from tests.compat.archives import unpack

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::DeprecationWarning")


class Net(nn.Module):
    def __init__(self, scale=1.0):
        super().__init__()
        self.body, self.scale = nn.Sequential(nn.Linear(4, 1), nn.Tanh()), scale
        self.done, self.prior, self.functions, self.cache = False, None, [torch.sin], {}

    def forward(self, x):
        y = self.functions[0](self.body(x)) * self.scale
        return y if self.prior is None else self.prior.log_prob(y)


def train(storage, steps, change, net=Net):
    torch.manual_seed(0)
    optimizer = torch.optim.SGD((net := net()).parameters(), lr=0.1)
    with Run("job", storage=storage, every=100, net=net, optimizer=optimizer) as run:
        for step in run.steps(steps):
            change(net, step)
            optimizer.zero_grad()
            net(torch.randn(8, 4)).mean().backward()
            optimizer.step()
    return [one.tolist() for one in net.parameters()]


def warnings(caplog):
    return [one for one in caplog.messages if "resumes at step" not in one]


SETUPS = {
    "inner layer": lambda net: net.body.add_module("1", nn.Sigmoid()),
    "object": lambda net: setattr(net, "prior", Normal(0, 1)),
    "function in a list": lambda net: setattr(net, "functions", [torch.cos]),
    "hook": lambda net: net.body[0].register_forward_hook(lambda *call: call[2] * 2),
}


@pytest.mark.parametrize("setup", SETUPS.values(), ids=SETUPS)
@pytest.mark.parametrize("first", [0, 10])
@pytest.mark.each_value
def test_a_guarded_setup_runs_again_while_a_decaying_number_continues(tmp_path, caplog, setup, first):
    def change(net, step):
        net.scale *= 0.9
        if step >= first and not net.done:
            net.done = True
            setup(net)

    results = [train(tmp_path / "restarted", steps, change) for steps in (12, 13, 15)]
    assert (results[-1], warnings(caplog)) == (train(tmp_path / "whole", 15, change), [])


def test_recomputed_objects_and_caches_cost_neither_other_attributes_nor_a_warning(tmp_path, caplog):
    def change(net, step):
        net.prior, net.scale = Normal(step / 10, 1), net.scale / (2 if step % 5 == 1 else 1)
        vars(net.body).setdefault("cache", {}).setdefault((step > 3, torch.device("cpu")), torch.ones(1))

    results = [train(tmp_path / "restarted", steps, change) for steps in (12, 15)]
    assert (results[-1], warnings(caplog)) == (train(tmp_path / "whole", 15, change), [])


def test_a_setup_that_does_not_run_again_is_named(tmp_path, caplog):
    for steps in (4, 6):
        train(tmp_path, steps, lambda net, step: step == 2 and SETUPS["object"](net))
    assert [one.partition(";")[0] for one in warnings(caplog)] == ["a restart has reset net.prior"]


class Centered(Net):
    def forward(self, x):
        if not self.done:
            self.mean, self.act, self.done = x.mean(0), lambda one: one.tanh(), True
        return self.body(self.act(x - self.mean))


@pytest.mark.parametrize("use", ["train", "evaluate", "load", "same input"])
def test_data_that_is_lost_with_a_function_is_named_with_that_function(tmp_path, caplog, use):
    train(tmp_path, 3, lambda net, _: net(torch.ones(1, 4)), Centered)
    optimizer = torch.optim.SGD((net := Centered()).parameters(), lr=0.1)
    with Run("job", storage=tmp_path, net=net, optimizer=optimizer) as run:
        for _ in run.steps(4) if use == "train" else range(use != "load"):
            net(torch.ones(1, 4) if use == "same input" else torch.zeros(1, 4))
    expected = [] if use == "same input" else ["a restart has reset net.mean; Run stores neither net.act"]
    assert [one.partition(" nor")[0] for one in warnings(caplog)] == expected


def test_only_a_datetime_that_differs_is_named(tmp_path, caplog):
    for day in (1, 2):
        state = {"began": datetime(2020, 1, day, tzinfo=UTC), "cutoff": date(2020, 1, 1), "last": None}
        with Run("job", storage=tmp_path, state=state) as run:
            for step in run.steps(day):
                state["last"] = datetime.now(UTC) if step else None
    began, last = warnings(caplog)
    assert began.startswith("'began' of state was 2020-01-01 00:00:00+00:00 before the restart")
    assert last.startswith("'last' of state is a new datetime (keep a time as a float")


def scheduled(storage, name, steps, **fork):
    """The arithmetic is exact, so a stored run has the same values on every CPU."""
    net = Net()
    weight, _ = map(nn.init.ones_, net.parameters())
    optimizer = torch.optim.SGD(net.parameters(), lr=0.5, momentum=0.5)
    scheduler, seen = lr_scheduler.StepLR(optimizer, 2, 0.5), []
    with Run(name, storage=storage, every=100, net=net, optimizer=optimizer, scheduler=scheduler, **fork) as run:
        for step in run.steps(steps):
            net.scale += 1
            optimizer.zero_grad()
            (weight * net.scale * torch.randint(4, (4,))).sum().backward()
            optimizer.step()
            scheduler.step()
            seen.append(weight.tolist())
            if step == 2:
                run.keep("warm")
    return seen


def test_a_run_and_a_milestone_of_0_7_0_continue_exactly(tmp_path, caplog):
    unpack(Path(__file__).parents[2] / "compat/run-498e8cbd.tar.xz", tmp_path)
    torch.manual_seed(0)  # The fixture has this seed too.
    expected = scheduled(tmp_path, "whole", 9)
    assert scheduled(tmp_path, "old", 9) == expected[5:]
    assert scheduled(tmp_path, "fork", 9, start_from="old@warm") == expected[3:]
    assert warnings(caplog) == []


def test_a_script_without_an_optimizer_is_shown_how_to_evaluate(tmp_path):
    seen, net = scheduled(tmp_path, "job", 5), Net()
    files = set(tmp_path.rglob("*"))
    with pytest.raises(errors.SpecMismatch, match="another name and start_from='job'"):
        Run("job", storage=tmp_path, net=net)
    for source, step in (("job@warm", 2), ("job", 4)):
        Run("eval", start_from=source, storage=tmp_path, net=net).close()
        assert (net.body[0].weight.tolist(), set(tmp_path.rglob("*"))) == (seen[step], files)


def test_the_first_job_names_a_generator_in_a_module(tmp_path, caplog):
    train(tmp_path, 9, lambda net, _: torch.rand(1, generator=net.cache.setdefault(0, torch.Generator())))
    assert [one.partition(";")[0] for one in warnings(caplog)] == ["a restart would reset net.cache"]


@pytest.mark.parametrize(
    ("wrap", "argument"),
    [(nn.utils.weight_norm, "weight"), (nn.utils.spectral_norm, "weight"), (torch.jit.trace, torch.ones(4))],
)
def test_a_derived_weight_gets_no_warning(tmp_path, caplog, monkeypatch, wrap, argument):
    monkeypatch.setattr("paramserver.worker.adapters.pytorch.run.state.attributes._LAYER_BYTES", 1)
    for steps in (9, 11):
        train(tmp_path, steps, lambda *_: None, lambda: wrap(nn.Linear(4, 2), argument))
    assert warnings(caplog) == []


def test_an_edited_initial_value_is_named_and_a_new_entry_stays(tmp_path, caplog):
    for net, state in ((Net(1.0), {"epsilon": 1.0}), (Net(3.0), {"epsilon": 3.0, "clip": 2})):
        with Run("job", storage=tmp_path, net=net, state=state) as run:
            for _ in run.steps(1):
                net.scale = state["epsilon"] = 0.5
    assert (net.scale, state) == (0.5, {"epsilon": 0.5, "clip": 2})
    assert all(f"{key}=3.0; the stored value is restored" in caplog.text for key in ("scale", "epsilon"))


SCHEDULES = {
    "cosine": lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 4),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=10),
    "steps": lambda optimizer: lr_scheduler.StepLR(optimizer, 3),
    "none": lambda _: None,
}


def rates(storage, name, steps, schedule, foreach=None, **fork):
    optimizer = torch.optim.Adam((net := Net()).parameters(), lr=0.01, foreach=foreach)
    scheduler, seen = SCHEDULES[schedule](optimizer), []
    with Run(name, storage=storage, net=net, optimizer=optimizer, scheduler=scheduler, **fork) as run:
        for _ in run.steps(steps):
            seen.append([optimizer.param_groups[0][key] for key in ("lr", "betas")])
            optimizer.step()
            if scheduler:
                scheduler.step()
    return seen


@pytest.mark.parametrize(
    ("old", "new"), [*(("cosine", one) for one in SCHEDULES), ("one cycle",) * 2, ("none", "one cycle")]
)
@pytest.mark.rotating(2)
def test_a_fork_without_the_stored_scheduler_has_the_rates_of_the_script(tmp_path, old, new):
    rates(tmp_path, "base", 4, old)
    fork = {"start_from": "base", "without": None if old == "none" else "scheduler"}
    found = [one for steps in (6, 8) for one in rates(tmp_path, "fork", steps, new, **fork)]
    assert found == rates(tmp_path, "fresh", 4, new)


def test_another_scheduler_class_or_a_setting_that_was_none_is_a_change(tmp_path):
    rates(tmp_path, "job", 4, "cosine")
    with pytest.raises(errors.SpecMismatch, match="foreach=None"):
        rates(tmp_path, "job", 8, "cosine", foreach=True)
    with pytest.raises(errors.SpecMismatch, match="StepLR"):
        rates(tmp_path, "job", 8, "steps")
    assert rates(tmp_path, "job", 8, "steps", accept_changes=True) == rates(tmp_path, "fresh", 8, "steps")[4:]
