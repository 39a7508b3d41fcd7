"""Ranks whose loops are out of phase get an error with the cause instead of a timeout. Other waits continue."""

from __future__ import annotations

import contextlib
import signal
import threading

import pytest
import torch

from paramserver.errors import FailedPrecondition, NonFinite
from paramserver.worker.adapters.pytorch.optimizer import deadlocks
from paramserver.worker.cluster import rank_values
from tests.adapters.torch.own import Killed, assert_same
from tests.adapters.torch.ranks import Job, Net, loss_of, step_once

LINE = r"line \d+ of (ranks|test_torch_deadlocks)\.py"
BOTH_WAIT = rf"out of phase: rank \d waits for .* at {LINE}, but rank \d waits for .* at {LINE}; "
FINISHED = rf"out of phase: rank 0 waits for the gradients in step 2 .* at {LINE}, but rank 1 has finished after 2 "


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(deadlocks, "PAUSE_S", 0.02)
    monkeypatch.setattr(rank_values, "GATHER_WAIT_MS", 20)


@pytest.fixture
def looked(monkeypatch):
    """An event that is set once a waiting rank has read the other rank's record several times."""
    event, read, ranks = threading.Event(), deadlocks.Deadlocks._read, []

    def counting(self, rank):
        ranks.append(rank)
        if ranks.count(1) > 4:
            event.set()
        return read(self, rank)

    monkeypatch.setattr(deadlocks.Deadlocks, "_read", counting)
    return event


def wrap(job, rank, **options):
    net = Net()
    return net, job.wrap(torch.optim.SGD(net.parameters(), 0.1), net, rank, timeout=20, **options)


def with_restart(train, rank):
    if rank:
        with pytest.raises(Killed):
            train(rank, True)
    return train(rank, False)


def both_fail(job, train, cause):
    def run(rank):
        with pytest.raises(FailedPrecondition, match=f"{BOTH_WAIT}.*{cause}"):
            train(rank)

    job.run(run)


@pytest.mark.parametrize("update_on", ["servers", "workers"])
def test_an_unmarked_loop_that_restarts_in_its_inner_loop_names_the_missing_mark(one_server, update_on):
    job = Job(one_server, 2)

    def train(rank, dies):
        net, optimizer = wrap(job, rank, update_on=update_on)
        with optimizer:
            optimizer.track()
            while optimizer.model.step < 12:
                for _ in range(4):
                    step_once(net, optimizer, optimizer.model.step, rank)
                    if dies and optimizer.model.step == 3:
                        raise Killed
                optimizer.model.gather(rank, step=optimizer.model.step)

    both_fail(job, lambda rank: with_restart(train, rank), "does not mark where an iteration begins")


def test_a_threshold_that_decides_differently_after_a_restart_names_the_several_steps(one_server):
    """The restarted rank lacks the weights with which the iteration began, so it measures a shorter distance."""
    job = Job(one_server, 2)

    def train(rank, dies):
        net, optimizer = wrap(job, rank)
        with optimizer:
            optimizer.track()
            for step in optimizer.model.steps(12):
                start = net.first.bias.detach().clone()
                while (start - net.first.bias).sum() < 3.5:
                    optimizer.zero_grad()
                    (net.first.bias.sum() / 4).backward()  # Each step moves the sum by 1.
                    optimizer.step()
                    if dies and optimizer.model.step == 3:
                        raise Killed
                optimizer.model.gather(rank, step=step)

    both_fail(job, lambda rank: with_restart(train, rank), "more than once per iteration")


def test_gathers_that_are_too_large_to_store_are_named_after_a_restart(one_server):
    job = Job(one_server, 2)

    def train(rank, dies):
        net, optimizer = wrap(job, rank)
        with optimizer:
            optimizer.track()
            for step in optimizer.model.steps(8):
                for key in "123456789":
                    optimizer.model.gather(bytes(60_000), step=step, key=key)
                for part in range(4):
                    step_once(net, optimizer, step + part, rank)
                optimizer.model.gather(rank, step=step, key="after")
                if dies:
                    raise Killed

    both_fail(job, lambda rank: with_restart(train, rank), "gathers did not fit into the 1 MiB")


def guarded(net, optimizer, batch, rank):
    """Make a step, except that rank 1 skips batch 1."""
    optimizer.zero_grad()
    (loss_of(net, batch, rank) * (torch.nan if rank == batch == 1 else 1)).backward()
    if net.first.bias.grad.isfinite().all():
        optimizer.step()


def catching(net, optimizer, batch, rank):
    optimizer.zero_grad()
    (loss_of(net, batch, rank) * (torch.nan if rank == batch == 1 else 1)).backward()
    with contextlib.suppress(NonFinite):
        optimizer.step()


@pytest.mark.parametrize("local_update", [False, True])
def test_a_guard_that_skips_a_step_before_a_gather_is_named(one_server, local_update):
    job = Job(one_server, 2)

    def train(rank):
        net, optimizer = wrap(job, rank, local_update=local_update)
        with optimizer:
            for batch in range(3):
                guarded(net, optimizer, batch, rank)
                optimizer.model.gather(rank, step=batch)

    both_fail(job, train, rf"{LINE} uses this rank's own \.grad.*update_on='workers'")


def test_ranks_that_wait_for_different_optimizers_find_each_other(one_server):
    """Rank 1 waits for the critic, whose two steps are a possible cause, but the other optimizer has the true one."""
    first, second = Job(one_server, 2), Job(one_server, 2)

    def train(rank):
        (net, optimizer), (critic, for_critic) = wrap(first, rank), wrap(second, rank)
        with optimizer, for_critic:
            optimizer.track()
            for batch in optimizer.model.steps(3):
                for _ in range(2):
                    step_once(critic, for_critic, batch, rank)
                catching(net, optimizer, batch, rank)

    both_fail(first, train, "raised NonFinite on rank 1 only")


@pytest.mark.parametrize(("step", "cause"), [(guarded, r"own \.grad"), (catching, "raised NonFinite on rank 1 only")])
def test_a_rank_that_has_skipped_a_step_and_finished_ends_the_other_ranks_wait(one_server, step, cause):
    job = Job(one_server, 2)

    def train(rank):
        net, optimizer = wrap(job, rank)
        with contextlib.nullcontext() if rank else pytest.raises(FailedPrecondition, match=f"{FINISHED}.*{cause}"):
            with optimizer:
                for batch in range(3):
                    step(net, optimizer, batch, rank)

    job.run(train)


def run_batches(job, rank, batches, before=lambda: True):
    net, optimizer = wrap(job, rank)
    with optimizer:
        assert optimizer.model.step in (0, 1)
        for batch in batches:
            assert before()
            guarded(net, optimizer, batch, rank)
    return net.state_dict()


def test_a_slow_rank_is_awaited(one_server, looked):
    job = Job(one_server, 2)
    assert_same(*job.run(lambda rank: run_batches(job, rank, [2, 3], lambda: not rank or looked.wait(50))))


def test_a_finished_run_continues_although_a_rank_starts_late(one_server, looked, monkeypatch):
    monkeypatch.setenv("PARAMSERVER_RESUME", "1")
    job = Job(one_server, 2)
    job.run(lambda rank: run_batches(job, rank, [2]))
    looked.clear()
    assert_same(*job.run(lambda rank: (not rank or looked.wait(50)) and run_batches(job, rank, [3])))


@pytest.mark.parametrize("reason", ["exception", "signal handler"])
def test_a_rank_that_may_be_restarted_is_awaited(one_server, looked, request, monkeypatch, reason):
    monkeypatch.setenv("PARAMSERVER_RESUME", "1")
    job = Job(one_server, 2)
    if reason == "signal handler":
        before = signal.signal(signal.SIGUSR1, lambda *_: None)
        request.addfinalizer(lambda: signal.signal(signal.SIGUSR1, before))

    def first_batch():
        yield 2
        if reason == "exception":
            raise Killed

    def train(rank):
        if rank:
            with contextlib.suppress(Killed):
                run_batches(job, rank, first_batch())
            looked.clear()
            assert looked.wait(50)
        return run_batches(job, rank, [2, 3][rank:])

    assert_same(*job.run(train))
