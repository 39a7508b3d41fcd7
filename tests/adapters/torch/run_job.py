"""Trains with `Run` under a launcher, and stops at stages of its uploads. Usage: run_job.py DIRECTORY WRAP STAGE...

At the Nth stop, rank 0 writes the ranks' process IDs to `stopN`, and waits until the test has created `resumeN`.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import torch.distributed as dist

from benchmarks.common.gloo import exit_without_teardown
from paramserver.lab.cluster import wait_for
from paramserver.worker.publish.runs.manifest import Manifest
from paramserver.worker.publish.runs.server_store import ServerShares, ServerStore
from tests.adapters.torch.runs import Training, train


def stop_in_uploads(directory, stages, pids):
    def reach(stage, step):
        number = len(list(directory.glob("stop*")))
        if stages[number : number + 1] == [stage] and step >= 2 + number // 2:
            (directory / "pids").write_text(json.dumps(pids))
            (directory / "pids").rename(directory / f"stop{number}")
            wait_for((directory / f"resume{number}").exists, "the fault", 120)

    def observe(owner, name, before, after):
        method = getattr(owner, name)

        def observed(*arguments, **options):
            step = next(one.step for one in arguments if isinstance(one, Manifest))
            reach(before, step)
            result = method(*arguments, **options)
            reach(after, step)
            return result

        setattr(owner, name, observed)

    observe(ServerStore, "begin", "copied", None)
    observe(ServerShares, "write", "partly sent", None)  # The other ranks send their blocks meanwhile.
    observe(ServerStore, "commit", "sent", "committed")


def main(directory, wrap, *stages):
    dist.init_process_group("gloo")
    dist.all_gather_object(pids := [0] * dist.get_world_size(), os.getpid())
    if dist.get_rank() == 0:
        stop_in_uploads(directory, list(stages), pids)
    job = Training(wrap)
    with job.run("job", None, every=1) as run:
        first = run.step
        job.by_epochs(run, lambda _: None)
    outcome = {"first": first, "result": job.result(), "expected": train(wrap=wrap)[1]}
    (directory / f"rank{dist.get_rank()}").write_text(json.dumps(outcome))
    dist.barrier()
    exit_without_teardown()


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
