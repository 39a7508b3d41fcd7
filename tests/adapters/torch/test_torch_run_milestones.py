"""`keep()` and `keep_best()` store the weights of the moment of the call, whatever follows it."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import shutil
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from paramserver import errors
from paramserver.torch import Run, Versions
from paramserver.worker.adapters.pytorch.run.job import ballots
from paramserver.worker.publish.runs.file_store import FileShares
from tests.adapters.torch.processes import Processes
from tests.adapters.torch.runs import Crash, Training, digest, train
from tests.sampling import pairs


class Small:
    def __init__(self, storage, **more):
        torch.manual_seed(0)
        self.net = nn.Linear(4, 1)
        self.optimizer = torch.optim.SGD(self.net.parameters(), lr=0.01, momentum=0.5)
        self.run = Run("job", storage=storage, net=self.net, optimizer=self.optimizer, **{"every": 100} | more)

    def step(self, rows=None):
        self.net(torch.randn(4) if rows is None else rows).square().sum().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def weights(self):
        return digest(self.net.parameters())


def milestones(storage):
    """Return the step and the digest of the weights for each name."""
    with Versions("job", storage=storage) as versions:
        names = {name: one.step for one in versions.list() for name in one.names}
        return {name: (step, digest(versions.read(name)["net"].values())) for name, step in names.items()}


@pytest.mark.parametrize(("loop", "how"), pairs(["steps", "epochs"], ["break", "exception", "kill"]))
def test_a_milestone_survives_the_end_of_its_iteration_but_a_restart_repeats_that(tmp_path, loop, how):
    """A kill is imitated by copying the storage when the call has returned."""
    store, job = tmp_path / "store", Small(tmp_path / "store", every=1)
    with job.run as run, contextlib.suppress(Crash):
        for count in getattr(run, loop)(9):
            job.step()
            run.keep_best(-count)
            if count == 3:
                if how == "break":
                    break
                store = shutil.copytree(store, tmp_path / "copy") if how == "kill" else store
                raise Crash
        run.keep("final")
    assert milestones(store) == dict.fromkeys(["best", "final"] if how == "break" else ["best"], (4, job.weights()))
    with (again := Small(store)).run as run:
        assert run.step == 3 + (how == "break")
        for count in getattr(run, loop)(5):
            again.step()
            run.keep_best(-min(count, 3))
    assert milestones(store)["best"] == (4, job.weights())
    assert [one.resumable for one in Versions("job", storage=store).list() if "best" in one.names] == [True]


@pytest.mark.parametrize(("every", "first"), [(100, 0), (3, 3)])
def test_a_later_milestone_is_reported_by_a_restart_and_before_it_is_replaced(tmp_path, caplog, every, first):
    def fit(last, name):
        caplog.clear()
        with (job := Small(tmp_path, every=every)).run as run, contextlib.suppress(Crash):
            for step in run.steps(9):
                job.step()
                if step + 1 == last:
                    run.keep(name)
                    raise Crash

    fit(5, "last")
    fit(4, "other")
    assert f"is at step {first}, but its milestone 'last' has step 5; to continue" in caplog.text
    assert ("rollback job@last" in caplog.text, "replaces" in caplog.text) == (True, False)
    assert Versions("job", storage=tmp_path).read()["step"] == (first or 5)
    fit(4, "last")
    assert "is at step 4, but its milestone 'last' has step 5; this call replaces it" in caplog.text


def test_weights_that_change_after_the_call_do_not_get_its_name(tmp_path, caplog):
    """The script keeps its initial weights, swapped-in weights, the weights before a step, and edited final ones."""
    job, expected = Small(tmp_path), {}

    def keep(name, step):
        job.run.keep(name)
        expected[name] = step, job.weights()

    with job.run as run:
        keep("initial", 0)
        for step in run.steps(4):
            if step == 2:
                keep("before", 2)
            job.step()
            if step == 0:
                job.net.weight.data.neg_()
                keep("swapped", 1)
                job.net.weight.data.neg_()
        trained = job.weights()
        keep("trained", 4)
        job.net.bias.data.zero_()
        keep("edited", 4)
    assert milestones(tmp_path) == expected
    with (again := Small(tmp_path)).run as run:
        assert (run.step, again.weights()) == (4, trained)
    with (fork := Small(tmp_path / "other")).run:
        pass
    Run("fork", storage=tmp_path, start_from="job@swapped", net=fork.net, optimizer=fork.optimizer).close()
    assert fork.weights() == expected["swapped"][1]
    assert "skips the rest of that iteration" in caplog.text


def test_without_a_module_all_values_count_as_weights(tmp_path):
    with Run("job", storage=tmp_path, every=1, values=(values := {"count": 0})) as run:
        for step in run.steps(3):
            values["count"] += 1
            run.keep(f"after-{step + 1}")
    versions = Versions("job", storage=tmp_path)
    assert [versions.read(f"after-{one}")["values"]["count"] for one in (1, 2, 3)] == [1, 2, 3]
    assert [one.step for one in versions.list()] == [1, 2, 3]


@pytest.mark.parametrize(("loop", "step", "uploads"), [("steps", 7, 1), ("epochs", 7, 1), ("epochs", 10, 2)])
@pytest.mark.rotating(2)
def test_a_fork_continues_exactly_and_an_unchanged_state_is_uploaded_once(
    tmp_path, monkeypatch, caplog, loop, step, uploads
):
    """Step 10 ends an epoch, after which the script still changes its totals."""
    job, write, written = Training(), FileShares.write, []
    monkeypatch.setattr(FileShares, "write", lambda *all_: written.append(all_[4].step) or write(*all_))
    with job.run("job", None, storage=tmp_path, every=100) as run:
        getattr(job, f"by_{loop}")(run, lambda steps: steps == step and (run.keep("warm"), run.keep_best(1.0)))
    assert written == [step] * uploads + [15]
    with (job := Training()).run("fork", None, storage=tmp_path, start_from="job@warm") as run:
        assert run.step == step
        getattr(job, f"by_{loop}")(run, lambda _: None)
    assert job.result() == train(loop=loop)[1]
    assert "skips the rest" not in caplog.text


def test_a_restart_leaves_the_milestones_of_a_job_that_did_not_fail(tmp_path):
    """The job has two loops. It dies in the second, and again during its last evaluation."""

    def fit(storage, dies=None):
        with (job := Small(storage, every=1)).run as run, contextlib.suppress(Crash):
            for count in (2, 5):
                for step in run.steps(count):
                    if step == dies:
                        raise Crash
                    job.step()
                if count == dies:
                    raise Crash
                run.keep("latest")
                run.keep(f"after-{count}")
                run.keep_best(-run.step)

    fit(tmp_path / "steady")
    fit(tmp_path / "failing", 4)
    fit(tmp_path / "failing", 5)
    assert {step for step, _ in milestones(tmp_path / "failing").values()} == {2}
    fit(tmp_path / "failing")
    assert milestones(tmp_path / "failing") == milestones(tmp_path / "steady")
    assert milestones(tmp_path / "steady")["best"][0] == 5


@pytest.mark.parametrize("case", ["counted epochs", "limited epoch", "skipped step"])
def test_a_milestone_needs_no_boundary_at_which_a_restart_could_resume(tmp_path, case):
    loader = DataLoader(torch.randn(40, 4), 4)
    with (job := Small(tmp_path, loader=loader)).run as run:
        batches, expected = iter(loader), {}
        for count in (run.steps if case == "skipped step" else run.epochs)(3):
            for index, rows in enumerate(itertools.islice(loader if case == "limited epoch" else batches, 3)):
                job.net(rows).sum().backward() if (case, count) == ("skipped step", 1) else job.step(rows)
                if index == (1 if case == "limited epoch" else 2):
                    run.keep(f"at-{count}")
                    expected[f"at-{count}"] = job.weights()
    assert {name: weights for name, (_, weights) in milestones(tmp_path).items()} == expected


def test_a_call_retries_a_passing_failure_and_raises_a_lasting_one(tmp_path, monkeypatch):
    failures, fsync = [], os.fsync

    def failing(descriptor):
        if failures:
            raise OSError(failures.pop(), "no")
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", failing)
    with (job := Small(tmp_path)).run as run:
        failures.append(errno.EIO)
        run.keep("first")
        job.step()
        failures.append(errno.ENOSPC)
        with pytest.raises(errors.ResourceExhausted):
            run.keep("second")
    assert list(milestones(tmp_path)) == ["first"]
    with pytest.raises(errors.Closed):
        run.keep("third")


def test_a_run_that_has_just_moved_from_the_servers_keeps_its_restored_state(tmp_path, one_server):
    with (job := Small("servers", servers=one_server)).run as run:
        [job.step() for _ in run.steps(2)]
    with Small(tmp_path, servers=one_server).run as run:
        run.keep("moved")
    assert milestones(tmp_path) == {"moved": (2, job.weights())}


@pytest.fixture(scope="module")
def two(tmp_path_factory):
    with contextlib.closing(Processes(2, tmp_path_factory.mktemp("two"))) as processes:
        yield processes


def keep_on_ranks(storage, wrap, ranks, barrier="", crash=False, name="job"):
    """The given ranks keep step 7 and the end. A barrier can make rank 1 wait for rank 0, before or without a call."""
    job, seen, rank = Training(wrap), {}, dist.get_rank()
    ballots.MEETING_S = 0.01 if barrier else 100  # The ranks are processes of this module only.

    def keep(label):
        seen[label] = digest(job.net.parameters())
        if barrier and rank:
            dist.barrier()
        if rank in ranks:
            run.keep_best(1.0) if label == "best" else run.keep(label)
        if barrier and not rank:
            dist.barrier()
        if crash:
            raise Crash

    start = {"start_from": "job@best"} if name != "job" else {}
    with job.run(name, None, storage=storage, every=5, **start) as run, contextlib.suppress(Crash):
        job.by_epochs(run, lambda steps: steps == 7 and keep("best"))
        keep("final")
    return seen, job.result()


def parameters(storage, name):
    stored = Versions("job", storage=storage).read(name)["net"]
    return digest(stored[key] for key, _ in Training().net.named_parameters())


@pytest.mark.parametrize(
    ("wrap", "ranks", "barrier", "crash", "exact"),
    [
        ("ddp", [0, 1], "", False, True),
        ("ddp", [0, 1], "late", False, True),
        ("ddp", [0], "alone", False, False),
        ("ddp", [0], "alone", True, False),
        ("fsdp", [0, 1], "", False, True),
        ("fsdp", [0, 1], "", True, False),
    ],
)
@pytest.mark.rotating(3)
def test_all_ranks_or_rank_0_alone_keep_the_weights(two, tmp_path, wrap, ranks, barrier, crash, exact):
    place = {"storage": str(tmp_path), "wrap": wrap}
    outcomes = two.run(keep_on_ranks, **place, ranks=ranks, barrier=barrier, crash=crash)
    assert {name: parameters(tmp_path, name) for name in outcomes[0][0]} == outcomes[0][0]
    forked = two.run(keep_on_ranks, **place, ranks=[], name="fork")
    if exact:
        assert [result for _, result in forked] == [result for _, result in outcomes]


def keep_before_a_barrier(storage):
    """Rank 1 makes its call only once rank 0 has warned."""
    warnings = []
    with (
        mock.patch.object(ballots, "PATIENCE_S", 0),
        mock.patch.object(ballots.log, "warning", lambda text, *_: (warnings.append(text), dist.barrier())),
        Run("job", storage=storage, values={}) as run,
    ):
        if dist.get_rank():
            dist.barrier()
        run.keep("one")
    return warnings


def test_rank_0_names_the_cause_while_it_waits_for_ranks_that_do_not_vote(two, tmp_path):
    assert two.run(keep_before_a_barrier, storage=str(tmp_path)) == [
        ["run %r waits for every rank to call keep() or keep_best()"],
        [],
    ]


def keep_on_one_rank(storage, wrap, rank):
    with (job := Training(wrap)).run("job", None, storage=storage, every=1) as run:
        job.by_steps(run, lambda steps: (steps, dist.get_rank()) == (2, rank) and run.keep("one"))


@pytest.mark.parametrize(("wrap", "rank"), [("fsdp", 0), ("ddp", 1)])
def test_a_rank_that_cannot_keep_a_version_alone_gets_the_true_cause(two, tmp_path, wrap, rank):
    for error in two.errors(keep_on_one_rank, storage=str(tmp_path), wrap=wrap, rank=rank):
        assert "only some ranks of run 'job' called keep()" in error
