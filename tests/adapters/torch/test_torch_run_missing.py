"""State that a restart is known to lack is an error, unless the script passes `exact_resume=False` (J15)."""

from __future__ import annotations

import contextlib
import copy
import itertools
import types

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from paramserver import errors
from paramserver.torch import Run
from paramserver.worker.adapters.pytorch.run.state import witness
from tests.adapters.torch.processes import Processes
from tests.adapters.torch.runs import Crash


def take_step(net, optimizer):
    optimizer.zero_grad()
    net(torch.ones(4)).sum().backward()
    optimizer.step()


def forget(storage, what, steps=4, **options):
    net, holder = nn.Linear(4, 1), types.SimpleNamespace(rows=itertools.count() if what == "iterator" else None)
    optimizer = torch.optim.Adam(net.parameters())
    kinds = {"scheduler": lr_scheduler.ConstantLR, "plateau": lr_scheduler.ReduceLROnPlateau}
    _scheduler = kinds[what](optimizer) if what in kinds else None
    passed = None if what == "optimizer" else optimizer
    with Run("job", storage=storage, every=1, net=net, optimizer=passed, holder=holder, **options) as run:
        for step in run.steps(steps):
            take_step(net, optimizer)
            if (what, step) == ("module", 1):
                holder.best = copy.deepcopy(net)
    return run.durable_step


@pytest.mark.parametrize(
    ("what", "message"),
    [
        ("scheduler", "has a scheduler that was not passed"),
        ("plateau", "has a scheduler that was not passed"),
        ("optimizer", "Adam was not passed"),
        ("iterator", "'rows' of holder is a count"),
        ("module", "'best' of holder is a new Linear"),
    ],
)
def test_the_first_job_rejects_state_that_a_restart_would_lack(tmp_path, caplog, what, message):
    with pytest.raises(errors.FailedPrecondition, match=message) as raised:
        forget(tmp_path, what)
    assert "exact_resume=False" in raised.value.hint
    assert (forget(tmp_path, what, exact_resume=False), message in caplog.text) == (4, True)


@pytest.mark.parametrize(("what", "message"), [("iterator", "was not stored"), ("module", "does not exist yet")])
def test_a_restart_rejects_a_version_that_lacks_state(tmp_path, what, message):
    forget(tmp_path, what, exact_resume=False)
    with pytest.raises(errors.FailedPrecondition, match=message):
        forget(tmp_path, what, 6)


def test_state_that_first_appears_in_the_last_step_does_not_cost_the_result(tmp_path):
    assert forget(tmp_path, "module", 2) == 2


def test_a_new_optimizer_in_each_iteration_loses_nothing(tmp_path, caplog):
    with Run("job", storage=tmp_path, net=(net := nn.Linear(4, 1))) as run:
        for _ in run.steps(4):
            optimizer = torch.optim.Adam(net.parameters())
            take_step(net, optimizer)
            take_step(net, optimizer)
    assert (run.durable_step, caplog.messages) == (4, [])


@pytest.mark.parametrize("option", [{"exact_resume": False}, {"accept_changes": True}])
def test_a_restart_rejects_a_home_made_schedule_that_has_begun_again(tmp_path, monkeypatch, option):
    def fit(crash=None, **options):
        optimizer = torch.optim.SGD((net := nn.Linear(4, 1)).parameters())
        with Run("job", storage=tmp_path, every=2, net=net, optimizer=optimizer, **options) as run:
            for own, step in enumerate(run.steps(4)):
                optimizer.param_groups[0]["lr"] = 0.1 / (own + 1)
                take_step(net, optimizer)
                if step == crash:
                    run.flush()
                    raise Crash
        return run.durable_step

    monkeypatch.setattr(witness, "WAIT_S", 60)
    with contextlib.suppress(Crash):
        fit(3)
    with pytest.raises(errors.FailedPrecondition, match=r"the learning rate of optimizer \(0\.1 instead of 0\.0333"):
        fit()
    assert fit(**option) == 4


def read(storage, stop=None, **options):
    loader = DataLoader(range(20), 2, shuffle=True)
    with Run("job", storage=storage, loader=loader, **options) as run:
        for _ in run.epochs(1):
            for _ in loader:
                if run.step == stop:
                    return run.step
    return run.step


def test_other_ranks_do_not_continue_an_epoch_whose_samples_they_would_skip(tmp_path):
    read(storage := str(tmp_path / "runs"), 3)
    with contextlib.closing(Processes(2, tmp_path)) as two:
        for error in two.errors(read, storage=storage):
            assert "may repeat some samples and skip others" in error
        assert two.run(read, storage=storage, exact_resume=False) == [10, 10]
