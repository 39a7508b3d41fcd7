"""What a script sees and may do between `backward()` and `step()`, and that early gradients do not affect it."""

from __future__ import annotations

import contextlib
import threading

import pytest
import torch

import paramserver
from paramserver import errors
from paramserver.worker.adapters.pytorch.optimizer.gradients import all_reduce
from tests.adapters.devices import DEVICE
from tests.adapters.torch.own import assert_same
from tests.adapters.torch.ranks import Job, Net, loss_of, step_once

OWN = "uses .grad before step()"


def train(job, body, steps=3, **options):
    """Run `body` for each step on both ranks, and return their weights."""

    def run(rank):
        net = Net()
        with job.wrap(torch.optim.SGD(net.parameters(), 0.1), net, rank, **options) as optimizer:
            for step in optimizer.model.steps(steps):
                optimizer.zero_grad()
                body(net, optimizer, step, rank)
        return net.state_dict()

    return job.run(run)


@pytest.mark.parametrize("options", [{}, {"max_grad_norm": 0.5}], ids=str)
def test_a_rate_set_after_backward_meets_a_slower_ranks_early_gradient(servers, options):
    """In step 2, rank 1 has sent early and waits until rank 0 has got the servers' conflict."""
    conflicted = threading.Event()

    def body(net, optimizer, step, rank):
        loss_of(net, step, rank).backward()
        collector = optimizer._participant.gradients
        if step == 2 and collector.open is not None:
            again = collector.send_again
            collector.send_again = lambda timeout: conflicted.set() or again(timeout)
            assert not rank or conflicted.wait(50)
        optimizer.param_groups[0]["lr"] = 0.05 if step >= 2 else 0.1
        optimizer.step()

    expected = train(Job(servers, 2), body, 4, overlap=False, **options)
    assert_same(train(Job(servers, 2), body, 4, **options), expected)
    assert conflicted.is_set()


def test_ranks_that_really_set_different_rates_after_backward_both_get_the_error(servers):
    def body(net, optimizer, step, rank):
        loss_of(net, step, rank).backward()
        optimizer.param_groups[0]["lr"] = 0.2 if (step, rank) == (2, 1) else 0.1
        if step == 2:
            with pytest.raises(errors.FailedPrecondition, match="ranks disagree on learning_rate"):
                optimizer.step()
        optimizer.step()

    job = Job(servers, 2)
    with pytest.raises(errors.FailedPrecondition, match="ranks disagree on learning_rate"):
        train(job, body)
    with paramserver.connect(servers) as client:
        assert set(client.model(job.name).pull(consistency=paramserver.LINEARIZABLE).versions) == {2}


@pytest.mark.parametrize(
    ("options", "warnings"), [({}, 2), ({"overlap": False}, 2), ({"update_on": "workers"}, 0)], ids=str
)
@pytest.mark.cuda
def test_reading_a_ranks_own_gradient_warns_once_per_rank(servers, caplog, options, warnings):
    def body(net, optimizer, step, rank):
        loss_of(net, step, rank).backward()
        assert type(torch.nn.utils.get_total_norm([one.grad for one in net.parameters()])) is torch.Tensor
        optimizer.step()
        assert {type(one.grad) for one in net.parameters()} == {torch.Tensor}
        assert not warnings or OWN in caplog.text

    train(Job(servers, 2), body, **options)
    assert caplog.text.count(f"of test_torch_own_gradients.py {OWN}") == caplog.text.count(OWN) == warnings


@pytest.mark.parametrize("changed_in", [0, 3, None])
@pytest.mark.cuda
def test_a_write_through_data_after_unscaling_is_rejected(servers, caplog, changed_in):
    scalers = [torch.amp.GradScaler(DEVICE, init_scale=48.0) for _ in range(2)]

    def body(net, optimizer, step, rank):
        scalers[rank].scale(loss_of(net, step, rank)).backward()
        scalers[rank].unscale_(optimizer)
        if step == changed_in:
            net.norm.bias.grad.data.clamp_(-1e-4, 1e-4)
        scalers[rank].step(optimizer)
        scalers[rank].update()

    rejected = pytest.raises(errors.FailedPrecondition, match=r"'norm.bias'.*changed.*update_on='workers'")
    with contextlib.nullcontext() if changed_in is None else rejected:
        train(Job(servers, 2), body, 4)
    assert OWN not in caplog.text


@pytest.mark.parametrize("older", [False, True])
@pytest.mark.cuda
def test_a_nan_on_one_rank_reaches_all_and_the_next_run_computes_it_again(servers, monkeypatch, older):
    """With `older`, the model of the mean gradients rejects NaN, as those of earlier releases do."""
    job = Job(servers, 2)
    if older:
        with monkeypatch.context() as patch:
            patch.setattr(all_reduce, "Policy", type("Policy", (), {"ALLOW": paramserver.NonFinite.REJECT}))
            train(job, step_once, 1, update_on="workers")

    def failing(net, optimizer, step, rank):
        (loss_of(net, step, rank) * (torch.nan if (step, rank) == (1, 1) else 1)).backward()
        assert net.first.bias.grad.isnan().all() == (step == 1)
        optimizer.step()

    with pytest.raises(errors.NonFinite, match="step 1: nan or infinity in tensor"):
        train(job, failing, update_on="workers")
    assert_same(train(job, step_once, update_on="workers"), train(Job(servers, 2), step_once, update_on="workers"))
