"""A total over an epoch is either restored after a restart or named in a warning."""

from __future__ import annotations

import contextlib
import re
from types import SimpleNamespace

import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

from paramserver.errors import FailedPrecondition
from tests.adapters.torch.ranks import Job


class Crash(Exception):
    pass


class Totals(dict):
    state_dict, load_state_dict = dict.copy, dict.update


def progress_bar(batches):
    yield from batches


def test_the_first_job_warns_about_untracked_running_totals(servers, caplog):
    """One warning lists the four untracked totals. After a restart within an epoch, the tracked total is complete."""
    job, reports = Job(servers, 1), []

    def script(crash_at):
        net = torch.nn.Linear(1, 1)
        loader = StatefulDataLoader(torch.ones(4, 1))
        with job.wrap(torch.optim.SGD(net.parameters(), lr=0.1), net, 0) as optimizer:
            totals = Totals(batches=0)
            optimizer.track(loader=loader, totals=totals)
            for epoch in optimizer.epochs(3):
                totals["batches"] = 0
                seen, unchanged, sums, losses, meter = 0, 0, torch.zeros(2), [], SimpleNamespace(count=0)
                for index, inputs in progress_bar(optimizer.enumerate(loader)):
                    optimizer.zero_grad()
                    loss = net(inputs).sum()
                    loss.backward()
                    optimizer.step()
                    seen += 1
                    sums += 1
                    meter.count += 1
                    losses.append(loss.item())
                    totals["batches"] += 1
                    if (epoch, index) == crash_at:
                        raise Crash
                reports.append((seen + unchanged, totals["batches"]))
                assert len(losses) == seen

    with contextlib.suppress(Crash):
        script((1, 2))
    assert re.findall(r"a restart would reset (.*), which .* to track\(\)", caplog.text) == [
        "losses, meter, seen, sums"
    ]
    script(None)
    assert reports == [(4, 4), (2, 4), (4, 4)]


@pytest.mark.parametrize("iterable", [Totals(batches=0), torch.nn.Sequential(torch.nn.Linear(1, 1))])
def test_epochs_does_not_mistake_a_dict_or_module_for_a_loader(servers, iterable):
    net = torch.nn.Linear(1, 1)
    with Job(servers).wrap(torch.optim.SGD(net.parameters(), lr=0.1), net) as optimizer:
        optimizer.track(state=iterable)
        with pytest.raises(FailedPrecondition, match="needs a tracked data loader"):
            next(iter(optimizer.epochs(1)))
