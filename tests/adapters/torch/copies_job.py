"""Trains with a local copy per step, and is killed at the given stages. Usage: copies_job.py DIRECTORY WRAP STAGE...

Each start appends its first step and its durable step to `starts`. The Nth start ends at the Nth stage.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from pathlib import Path

from tests.adapters.torch.runs import Training, train

# isort: split
import torch
import torch.distributed as dist

from benchmarks.common.gloo import exit_without_teardown
from paramserver.lab.cluster import wait_for
from paramserver.torch import Versions
from paramserver.worker.adapters.pytorch.run.job import pacing
from paramserver.worker.adapters.pytorch.run.store import slots
from paramserver.worker.publish.runs.file_store import FileStore
from paramserver.worker.publish.runs.storage import Storage


def main(directory, wrap, *stages):
    if namespace := os.environ.get("PARAMSERVER_TEST_HOST"):  # A forked Python is not on its launcher's host yet.
        os.setns(os.open(namespace, os.O_RDONLY))
    dist.init_process_group("gloo")
    rank, last = dist.get_rank(), dist.get_world_size() - 1
    if "PARAMSERVER_TEST_CUDA" in os.environ:
        torch.cuda.set_device(rank)
    starts = directory / f"starts{rank}"
    number = len(starts.read_text().splitlines()) if starts.exists() else 0
    stage, armed, durable_due = stages[number] if number < len(stages) else "", threading.Event(), False
    pacing.Pacer.local_due = lambda *_: True
    pacing.Pacer.due = lambda *_, **__: durable_due
    if "no room" in stages:
        slots.available_bytes = lambda: 0
        slots._ROOM = 0

    def kill_after(owner, method, name, victim, part=""):
        original = getattr(owner, method)

        def observed(*arguments):
            result = original(*arguments)
            if stage == name and rank == victim and armed.is_set() and part in str(arguments[1:2]):
                os.kill(os.getpid(), signal.SIGKILL)
            return result

        setattr(owner, method, observed)

    kill_after(slots.Slots, "next", "slot emptied", last)
    kill_after(Storage, "write", "share written", last, "share")
    kill_after(Storage, "write", "manifest written", 0, "manifest")
    kill_after(Storage, "write", "committed", 0, "history")
    kill_after(Storage, "remove", "deleted", 0)
    job = Training(wrap if last else None)
    with job.run("job", None, keep=1 if "deleted" in stages else None) as run:
        first = run.step
        with starts.open("a") as file:
            print(json.dumps([first, run.durable_step]), file=file)

        def after_step(steps):
            nonlocal durable_due
            durable_due = steps == 2
            run._job.wait()
            if steps == first + (1 if stage == "first step" else 3 if first else 4) and stage:
                run._job._local.wait()
                dist.barrier()
                armed.set()
                if stage == "rolled back" and rank == 0:
                    with Versions("job") as versions:
                        versions.rollback(run.durable_step)
                if stage == "host lost":
                    (directory / "lose").touch()
                    wait_for(lambda: None, "the kill", 200)
                if stage in ("step", "first step", "rolled back", "no room") and rank == 0:
                    os.kill(os.getpid(), signal.SIGKILL)
                run.flush()

        if stage == "final":
            FileStore.commit = lambda *_, **__: os._exit(1)
            stage = ""
        job.by_epochs(run, after_step)
    outcome = {"result": job.result(), "expected": train(wrap=wrap if last else None)[1]}
    (directory / f"rank{rank}").write_text(json.dumps(outcome))
    dist.barrier()
    exit_without_teardown()


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
