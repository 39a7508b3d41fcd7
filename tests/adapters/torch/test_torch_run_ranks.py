"""`Run` with DDP and FSDP2 in several processes."""

from __future__ import annotations

import contextlib
import logging.handlers
import os
import signal
import uuid
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import paramserver
from paramserver.torch import Run
from paramserver.worker.adapters.pytorch.run.state import witness
from tests.adapters.torch.processes import Processes
from tests.adapters.torch.runs import Crash, Training, digest, train

pytestmark = pytest.mark.replicated


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    with contextlib.closing(Processes(3, tmp_path_factory.mktemp("three"))) as processes:
        yield processes


@pytest.fixture
def name():
    return uuid.uuid4().hex


@pytest.mark.cuda
@pytest.mark.parametrize(
    ("wrap", "loop"), [("ddp", "steps"), ("fsdp", "epochs"), pytest.param("ddp", "epochs", marks=pytest.mark.long)]
)
def test_three_ranks_that_fail_equal_plain_pytorch(three, servers, wrap, loop):
    job = {"name": f"run-{wrap}-{loop}", "servers": servers, "wrap": wrap, "loop": loop}
    for crash in (2, 6, 9):
        three.run(train, crash=crash, **job)
    assert three.run(train, **job) == [(8, result) for _, result in three.run(train, wrap=wrap, loop=loop)]


def restore_and_step(servers, wrap):
    job = Training(wrap)
    with job.run("run-resized", servers) as run:
        before = job.result()["shared"]
        for _ in run.steps(run.step + 2):
            job.step(next(iter(job.loader)))
    return (
        before,
        job.result()["shared"],
        digest(parameter for parameter in job.net.parameters() if parameter.requires_grad),
    )


def test_job_resumes_with_a_different_world_size_and_sharding(three, servers, tmp_path):
    """A job moves between one process, DDP, FSDP2 and HSDP. Each start restores the weights, average and moments.

    With four ranks on three servers, the ranks pass the blocks to each other.
    """
    names = [name for name, parameter in Training().net.named_parameters() if parameter.requires_grad]
    _, expected, _ = restore_and_step(servers, None)
    with contextlib.closing(Processes(4, tmp_path)) as four, paramserver.connect(servers) as client:
        for ranks, wrap in ((three, "fsdp"), (four, "hsdp"), (three, "ddp"), (four, "ddp"), (four, "fsdp")):
            ((before, after, trained),) = set(ranks.run(restore_and_step, servers=servers, wrap=wrap))
            assert before == expected
            weights, expected = paramserver.Subscriber(client, "run-resized").pull().torch(), after
            assert digest(weights[name] for name in names) == trained
    assert restore_and_step(servers, None)[0] == expected


def disturb_rank_1(servers, how):
    job, grace = Training("ddp"), mock.patch.dict(os.environ, PARAMSERVER_GRACE_S="1e6")
    with grace, job.run(f"run-{how}", servers, every=2 if how == "diverge" else 100) as run:

        def after_step(steps):
            if steps == 4 and dist.get_rank() == 1:
                if how == "diverge":
                    job.net.module.head.bias.data += torch.finfo().eps
                else:
                    signal.raise_signal(signal.SIGTERM)

        try:
            job.by_steps(run, after_step)
        except SystemExit as ended:
            return ended.code, run.step, run.durable_step


def test_diverged_ranks_are_named_and_the_last_version_is_kept(three, servers):
    for error in three.errors(disturb_rank_1, servers=servers, how="diverge"):
        assert "ranks 0 and 1 have diverged: 'head.bias' of net" in error
    with paramserver.connect(servers) as client:
        assert paramserver.Subscriber(client, "run-diverge").pull().version == 2


def test_sigterm_for_one_rank_makes_all_ranks_store_their_last_step_and_exit(three, servers):
    """The ranks take one more step, whose result is stored with the version."""
    assert three.run(disturb_rank_1, servers=servers, how="terminate") == [(143, 6, 5)] * 3


def forget_an_object(servers):
    """Return this rank's warnings from two starts of a job whose loss depends on a counter that it has not passed."""
    logging.getLogger("paramserver").addHandler(messages := logging.handlers.BufferingHandler(100))
    for crash in (3, None):
        job, count = Training("ddp"), 0
        patient = mock.patch.object(witness, "WAIT_S", 60)
        with patient, job.run("run-forgetful", servers, every=2) as run, contextlib.suppress(Crash):
            batches = iter(job.loader)
            for step in run.steps(4):
                count += 1
                job.step(next(batches) * count)
                if step == crash:
                    run.flush()
                    raise Crash
    logging.getLogger("paramserver").removeHandler(messages)
    return [one.getMessage() for one in messages.buffer]


def test_a_warning_that_all_ranks_have_appears_once_per_start(three, servers):
    text = "\n".join(message for own in three.run(forget_an_object, servers=servers) for message in own)
    assert (text.count("would reset count"), text.count("differs from the same step")) == (2, 1)


def with_uneven_batches(servers, name=None, crash=None, loop="epochs"):
    torch.manual_seed(0)
    net = DistributedDataParallel(nn.Linear(4, 1))
    optimizer, loader = torch.optim.Adam(net.parameters()), DataLoader(torch.randn(3 + 2 * dist.get_rank(), 4))
    run = name and Run(name, servers=servers, every=1, net=net, optimizer=optimizer, loader=loader)
    with run or contextlib.nullcontext():
        if loop == "steps":
            with net.join():
                next(run.steps(len(loader)))
        for epoch in (run.epochs if run else range)(3):
            if epoch == crash:
                return run.flush()
            with net.join():
                for batch in loader:
                    optimizer.zero_grad()
                    net(batch).square().mean().backward()
                    optimizer.step()
    return digest(net.parameters())


def test_ranks_with_uneven_batches_resume_exactly_and_uneven_steps_are_rejected(three, servers, name):
    three.run(with_uneven_batches, servers=servers, name=name, crash=2)
    assert three.run(with_uneven_batches, servers=servers, name=name) == three.run(with_uneven_batches, servers=None)
    for error in three.errors(with_uneven_batches, servers=servers, name=f"{name}-steps", loop="steps"):
        assert "join()" in error


def with_work_of_single_ranks(servers, name=None, crash=None):
    """Rank 0 validates after every other step, and each rank has a layer that DDP ignores."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.5), nn.Linear(4, 1))
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["2.weight", "2.bias"])
    net, rows = DistributedDataParallel(net), torch.randn(6, 4) + dist.get_rank()
    optimizer, loader, held_out = torch.optim.Adam(net.parameters()), DataLoader(rows, shuffle=True), DataLoader(rows)
    run = name and Run(name, servers=servers, every=1, net=net, optimizer=optimizer, loader=loader, held_out=held_out)
    first = run and run.step
    with run or contextlib.nullcontext(), contextlib.suppress(Crash):
        for _ in (run.epochs if run else range)(2):
            for index, batch in (run.enumerate if run else enumerate)(loader):
                if run and run.step == crash:
                    run.flush()
                    raise Crash
                optimizer.zero_grad()
                net(batch).square().mean().backward()
                optimizer.step()
                with torch.no_grad():
                    [net.module(one) for one in (held_out if index % 2 and not dist.get_rank() else ())]
    return first, digest(net.parameters())


def test_validation_on_rank_0_and_ignored_parameters_resume_exactly(three, servers, name):
    three.run(with_work_of_single_ranks, servers=servers, name=name, crash=8)
    expected = [(8, weights) for _, weights in three.run(with_work_of_single_ranks, servers=None)]
    assert three.run(with_work_of_single_ranks, servers=servers, name=name) == expected
    assert len(set(expected)) == 3


def samples_of_one_epoch(servers, name, crash=None):
    rank, ranks = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
    loader, seen = DataLoader(range(60), 2, sampler=DistributedSampler(range(60), ranks, rank)), []
    with Run(name, servers=servers, every=1, loader=loader) as run:
        for _ in run.epochs(1):
            for batch in loader:
                seen += batch.tolist()
                if run.step + 1 == crash:
                    return seen
    return seen


def test_one_long_epoch_continues_near_its_position_with_other_ranks(three, servers, name):
    """One rank uses 22 of 60 samples, and three ranks continue. They repeat four samples, and skip none."""
    seen = samples_of_one_epoch(servers, name, crash=11)
    seen += [sample for own in three.run(samples_of_one_epoch, servers=servers, name=name) for sample in own]
    assert (len(seen), set(seen)) == (64, set(range(60)))
