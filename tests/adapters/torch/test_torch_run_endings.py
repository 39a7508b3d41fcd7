"""A `break` stores the state, and a process whose run lacks its result fails (J16)."""

from __future__ import annotations

import contextlib
import itertools
import signal
import subprocess
import sys
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from paramserver import errors
from paramserver.torch import Run
from paramserver.worker.adapters.pytorch.run.job import job as job_module
from tests.adapters.forked.python import python
from tests.adapters.torch.processes import Processes
from tests.adapters.torch.runs import BATCHES, EPOCHS, Crash, Training


class Counter:
    """Each step adds 1 to the weight. The optimizer steps in every `period`th iteration, or is absent for 0."""

    def __init__(self, storage, period=1, **objects):
        self.weight, self.period = nn.Parameter(torch.zeros(())), period
        self.optimizer = torch.optim.SGD([self.weight], lr=1.0) if period else None
        self.run = Run("job", storage=storage, every=100, weight=self.weight, optimizer=self.optimizer, **objects)

    def step(self, number=0):
        if self.optimizer is None:
            self.weight.data += 1
            return
        (-self.weight).backward()
        if (number + 1) % self.period == 0:
            self.optimizer.step()
            self.optimizer.zero_grad()


class Bar:
    """Passes the items on as tqdm does."""

    def __init__(self, items):
        self.items = items

    def __iter__(self):
        for item in self.items:  # noqa: UP028
            yield item


def break_last(job, numbers):
    for number in numbers:
        job.step(number)
        if number == 3:
            break


def break_first(job, numbers):
    for number in numbers:
        if number == 4:
            break
        job.step(number)


def return_in_a_bar(job, numbers):
    job.bar = Bar(numbers)
    for number in job.bar:
        job.step(number)
        if number == 3:
            return


def sliced(job, numbers):
    for number in itertools.islice(numbers, 4):
        job.step(number)


@pytest.mark.parametrize("leave", [break_last, break_first, return_in_a_bar, sliced])
@pytest.mark.parametrize(("loop", "period"), [("steps", 1), ("steps", 3), ("steps", 0), ("epochs", 1), ("epochs", 0)])
def test_a_break_stores_the_state_and_the_next_job_continues(tmp_path, caplog, exit_failures, leave, loop, period):
    with (job := Counter(tmp_path, period)).run as run:
        leave(job, getattr(run, loop)(9))
        assert (run.step, run.durable_step, caplog.messages) == (4, 4, [])
    with (job := Counter(tmp_path, period)).run as run:
        for number in getattr(run, loop)(9):
            job.step(number)
    assert (job.weight.item(), exit_failures()) == (9, [])


def by_epochs(job, loader, stops):
    for epoch in job.run.epochs(3):
        for batch in loader:
            if stops(job, (epoch, int(batch))):
                return


def by_steps(job, loader, stops):
    endless = (int(batch) for _ in itertools.count() for batch in loader)
    for step in job.run.steps(15):
        if stops(job, (step // 5, next(endless))):
            break


@pytest.mark.parametrize("loop", [by_steps, by_epochs])
@pytest.mark.parametrize("before_step", [False, True])
def test_jobs_that_stop_within_an_epoch_use_each_batch_once(tmp_path, loop, before_step):
    """Each job stops after a step, or after it has fetched the next batch. Step 5 ends an epoch."""

    def stops(job, batch):
        if before_step and len(seen) == stop:
            return True
        job.step()
        seen.append(batch)
        return not before_step and len(seen) == stop

    seen = []
    for stop in (2, 4, 5, 6, 13, None):
        loader = DataLoader(range(5))
        with (job := Counter(tmp_path, loader=loader)).run as run:
            loop(job, loader, stops)
        assert run.durable_step == (stop or 15)
    assert seen == list(itertools.product(range(3), range(5)))


def test_early_stopping_after_a_shortened_epoch_does_not_continue_that_epoch(tmp_path):
    seen = []
    for stop in (1, None):
        loader = DataLoader(range(5))
        with (job := Counter(tmp_path, loader=loader)).run as run:
            for epoch in run.epochs(3):
                for index, _ in run.enumerate(loader):
                    job.step()
                    seen.append((epoch, index))
                    if index == 1:
                        break
                if epoch == stop:
                    break
    assert seen == list(itertools.product(range(3), range(2)))


@pytest.mark.parametrize("marks", [False, True])
def test_an_epoch_without_a_loader_continues_if_it_marks_its_steps_and_is_otherwise_not_skipped(tmp_path, marks):
    def fit(stop=None, **options):
        with (job := Counter(tmp_path, **options)).run as run:
            for _ in run.epochs(3):
                for _ in range(run.step % 4 if marks else 0, 4):
                    run.boundary() if marks else None
                    job.step()
                    if job.weight.item() == stop:
                        return stop
        return job.weight.item()

    fit(6)
    if marks:
        assert fit() == 12
    else:
        with pytest.raises(errors.FailedPrecondition, match="skip the rest"):
            fit()
        assert fit(exact_resume=False) == 10


def test_an_error_of_an_inner_loop_is_no_break(tmp_path, exit_failures):
    def failing():
        yield
        raise Crash

    with (job := Counter(tmp_path)).run as run, contextlib.suppress(Crash):
        for _ in run.epochs(3):
            for _ in failing():
                job.step()
    assert (run.durable_step, exit_failures()) == (0, [])


def test_an_error_at_a_break_makes_the_process_fail_unless_flush_raises_it(tmp_path, exit_failures):
    with (job := Counter(tmp_path, net=(net := nn.Linear(1, 1)))).run as run:
        for _ in run.steps(9):
            job.step()
            net.weight.data.fill_(torch.nan)
            break
        assert ["contains NaN" in one for one in exit_failures()] == [True]
        with pytest.raises(errors.NonFinite):
            run.flush()
    assert exit_failures() == []


def test_a_signal_in_the_last_iteration_reaches_its_handler_after_the_state_is_stored(tmp_path):
    seen = []
    previous = signal.signal(signal.SIGTERM, lambda *_: seen.append(run.durable_step))
    with (job := Counter(tmp_path)).run as run:
        for _ in run.steps(9):
            job.step()
            signal.raise_signal(signal.SIGTERM)
            break
    signal.signal(signal.SIGTERM, previous)
    assert seen == [1]


@pytest.mark.parametrize(("code", "fails"), [(0, True), (3, False)])
def test_an_exit_within_the_loop_is_no_success(tmp_path, exit_failures, code, fails):
    with contextlib.suppress(SystemExit), (job := Counter(tmp_path)).run as run:
        for _ in run.steps(9):
            job.step()
            sys.exit(code)
    assert len(exit_failures()) == fails


def test_a_marked_loop_without_its_last_boundary_is_no_success(tmp_path, exit_failures):
    with (job := Counter(tmp_path)).run as run:
        run.boundary()
        job.step()
    assert ["run.boundary(last=True)" in one for one in exit_failures()] == [True]


SCRIPT = """
import multiprocessing, os, runpy, sys, torch, paramserver.torch
if "PARAMSERVER_TEST_MUTATION" in os.environ:
    runpy.run_module("tests.mutations.startup.sitecustomize")
def main(ending):
    global results
    results = open("results", "w")
    run = paramserver.torch.Run("job", storage="volume/runs", every=100, weight=(weight := torch.zeros(())))
    for step in run.steps(9):
        weight += 1
        if step == 5 and ending == "exit":
            print("saved", file=results)
            sys.exit()
        if step == 5:
            run._job._timeout = 0
            os.rename("volume", "unmounted")
            open("volume", "w").close()
            if ending == "break":
                break
    print("saved", file=results, flush=ending == "child")
if sys.argv[1] == "child":
    (child := multiprocessing.get_context("fork").Process(target=main, args=["child"])).start()
    child.join()
    sys.exit(child.exitcode)
main(sys.argv[1])
"""


@pytest.mark.parametrize("ending", ["end", "break", "exit", "child"])
def test_a_script_without_its_result_finishes_and_then_fails(tmp_path, ending):
    """The script leaves its own file open, so Python must still shut down normally."""
    done = subprocess.run([python(), "-c", SCRIPT, ending], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, (tmp_path / "results").read_text()) == (1, "saved\n"), done.stderr
    own_output = done.stderr.partition("nanobind: leaked")[0]  # PyTorch 2.16 reports what the fork server has frozen.
    assert "did not store its final step" in own_output.splitlines()[-1]


@pytest.fixture
def two(tmp_path):
    with contextlib.closing(Processes(2, tmp_path)) as processes:
        yield processes


def stop_at(storage, wrap, stop):
    def fit(job, run):
        for epoch in run.epochs(EPOCHS):
            job.set_epoch(epoch)
            for rows in job.loader:
                job.step(rows)
                if job.totals["steps"] == stop:
                    return

    with (job := Training(wrap)).run("job", None, storage=storage, every=100) as run:
        fit(job, run)
    return run.durable_step, job.result()


def test_ranks_that_all_leave_their_loop_resume_exactly(two, tmp_path):
    for wrap in ("ddp", "fsdp"):
        job = {"storage": str(tmp_path / wrap), "wrap": wrap}
        assert [step for step, _ in two.run(stop_at, **job, stop=BATCHES + 2)] == [BATCHES + 2] * 2
        expected = two.run(stop_at, storage=str(tmp_path / "steady" / wrap), wrap=wrap, stop=None)
        assert two.run(stop_at, **job, stop=None) == expected


def break_on_rank_0(storage, others_vote):
    """Rank 1 continues. It either reaches its next boundaries, or waits for rank 0 as it would within a step."""
    limit = mock.patch.object(job_module, "LEAVE_S", 30 if others_vote else 0.2)
    with limit, (job := Counter(storage)).run as run:
        for step in run.steps(9):
            job.step()
            if step == 2 and not dist.get_rank():
                break
            if step == 2 and not others_vote:
                dist.barrier()
        if not others_vote:
            dist.barrier()
        run.flush()


@pytest.mark.parametrize("others_vote", [True, False])
def test_a_break_on_only_some_ranks_fails_on_all_instead_of_hanging(two, tmp_path, others_vote):
    first, second = two.errors(break_on_rank_0, storage=str(tmp_path / "runs"), others_vote=others_vote)
    assert ("only some ranks of run 'job' ended at step 3" if others_vote else "not left the loop within 0.2") in first
    assert ("only some ranks" if others_vote else "run 'job'") in second
