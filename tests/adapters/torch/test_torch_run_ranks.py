"""`Run` with DDP and FSDP2 in several processes."""

from __future__ import annotations

import contextlib
import signal

import pytest
import torch
import torch.distributed as dist

import paramserver
from tests.adapters.torch.processes import Processes
from tests.adapters.torch.runs import Training, digest, train


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    with contextlib.closing(Processes(3, tmp_path_factory.mktemp("three"))) as processes:
        yield processes


@pytest.mark.cuda
@pytest.mark.parametrize(("wrap", "loop"), [("ddp", "epochs"), ("ddp", "steps"), ("fsdp", "epochs")])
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
    job = Training("ddp")
    with job.run(f"run-{how}", servers, every=2 if how == "diverge" else 100) as run:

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
    assert three.run(disturb_rank_1, servers=servers, how="terminate") == [(143, 5, 5)] * 3
