"""A restart is exact although the script runs the code at the beginning of an epoch again."""

import math
from types import SimpleNamespace

import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

from paramserver.errors import InvalidArgument
from tests.adapters.torch.own import Killed, assert_same
from tests.adapters.torch.ranks import Job, Net, step_once

pytestmark = pytest.mark.replicated


def peek(loader, **_):
    next(iter(loader))


def scan(loader, **_):
    list(loader)


def shrink(net, optimizer, **_):
    if optimizer.model.step:
        net.weight.data.mul_(0.5)
        optimizer.state.clear()


def train(job, before_epoch, place, shuffles, stops):
    torch.manual_seed(0)
    net, data = torch.nn.Linear(4, 1), torch.randn(12, 4)
    sampler = torch.utils.data.DistributedSampler(data, num_replicas=1, rank=0)
    loader = StatefulDataLoader(data, 4, shuffle=shuffles, sampler=None if shuffles else sampler)
    losses, best, counts = [], {"loss": math.inf}, SimpleNamespace(batches=0)
    with job.wrap(torch.optim.Adam(net.parameters(), 0.1), net, update_on=place) as optimizer:
        optimizer.track(loader=loader, losses=losses, best=best, counts=counts)
        for epoch in optimizer.epochs(3):
            before_epoch(net=net, optimizer=optimizer, loader=loader)
            sampler.set_epoch(epoch)
            for inputs in loader:
                counts.batches += 1
                optimizer.zero_grad()
                (loss := (net(inputs) - torch.rand(1)).square().mean()).backward()
                optimizer.step()
                losses.append(loss.item())
                best["loss"] = min(best["loss"], loss.item())
                if optimizer.model.step == stops:
                    raise Killed
    return net.state_dict(), losses, best, vars(counts)


@pytest.mark.parametrize(
    ("code", "place", "shuffles"),
    [(peek, "servers", False), (peek, "workers", True), (scan, "servers", True), (shrink, "workers", False)],
)
@pytest.mark.rotating(2)
def test_restart_is_exact_when_epoch_setup_code_runs_again(one_server, capsys, code, place, shuffles):
    """Each epoch first reads the loader or shrinks the weights. Three restarts leave the result bit-identical."""
    job = Job(one_server)
    for step in (2, 4, 6):
        with pytest.raises(Killed):
            train(job, code, place, shuffles, step)
    assert_same(*(train(each_job, code, place, shuffles, None) for each_job in (job, Job(one_server))))
    assert f"rank 0 resumes {job.name!r} at step 5" in capsys.readouterr().err


def test_untracked_best_score_causes_a_warning_in_the_first_run(one_server, caplog):
    """track() rejects a bare float. If the loop updates that float, one warning explains that a restart resets it."""
    net, lowest = Net(), math.inf
    with Job(one_server).wrap(torch.optim.SGD(net.parameters()), net) as optimizer:
        with pytest.raises(InvalidArgument, match="put plain values into a dict"):
            optimizer.track(lowest=lowest)
        optimizer.track()
        for step in optimizer.model.steps(3):
            step_once(net, optimizer, step)
            lowest = min(lowest, step)
    assert caplog.text.count("a restart would reset lowest,") == 1


@pytest.mark.parametrize("place", ["servers", "workers"])
@pytest.mark.rotating(1)
def test_an_unmarked_loop_tracks_a_data_position_and_the_optimizer_itself(one_server, place):
    """A plain range() loop tracks a batch counter and its own optimizer. It resumes bit-identically at step 2."""

    def run(job, until):
        net, position = Net(), {"batch": 0}
        with job.wrap(original := torch.optim.Adam(net.parameters()), net, update_on=place) as optimizer:
            optimizer.track(position=position, optimizer=optimizer, original=original)
            for _ in range(optimizer.model.step, until):
                position["batch"] += 1
                step_once(net, optimizer, position["batch"])
        return net.state_dict(), position

    run(job := Job(one_server), 2)
    assert_same(run(job, 4), run(Job(one_server), 4))
