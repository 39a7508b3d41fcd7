"""The rows for optimizers that run on the workers: losses compared with DDP, and with a run without faults."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from benchmarks.recipe.jobs import Job, started
from benchmarks.recipe.losses import TOLERANCE, inject_faults, mean_losses, run_without_faults
from benchmarks.recipe.optimizers import ON_WORKERS
from benchmarks.recipe.settings import DDP, LAUNCH, Settings
from benchmarks.recipe.summary import summary


def _names(quick: bool) -> list[str]:
    return list(ON_WORKERS)[: 1 if quick else None]


def agreement(quick: bool) -> dict[str, Any]:
    measurements, met, identical = {}, True, 0
    for name in _names(quick):
        settings = Settings("paramserver", 8 if quick else 200, optimizer=name)
        (ours, digests), (ddp, expected) = (
            run_without_faults(settings),
            run_without_faults(replace(settings, system="ddp")),
        )
        pairs = zip(ours, ddp, strict=True)
        differences = [abs(a["loss"] - b["loss"]) for pair in pairs for a, b in zip(*pair, strict=True)]
        if max(differences) > TOLERANCE:
            single = run_without_faults(replace(settings, system="single"))[0]
            own, other = (
                max(abs(a - b) for a, b in zip(mean_losses(one), mean_losses(ddp), strict=True))
                for one in (ours, single)
            )
            met &= own <= other
        measurements[f"difference from DDP in each rank's loss, {name}"] = summary(differences)
        identical += digests == expected
    return {
        "requirement": "every loss within 1e-4 of DDP's, or no further from DDP than one process is",
        "met": met,
        "workload": f"{settings.workload()}; {settings.steps} steps",
        "settings": {"paramserver": LAUNCH, "DDP": DDP},
        "measurements": measurements,
        "identical": identical,
    }


def _kill_all(job: Job) -> None:
    """Kill all servers and workers, and restart the servers. The launcher survives and restarts the workers."""
    assert job.cluster is not None
    for node in job.cluster.servers:
        job.cluster.kill(node)
    for rank in job.ranks:
        job.kill_worker(rank)
    for node in job.cluster.servers:
        job.cluster.start_server(node, wait=False)


def recovery(quick: bool) -> dict[str, Any]:
    measurements, met, same_weights = {}, True, True
    for name in _names(quick):
        settings = Settings("paramserver", 30 if quick else 200, 0.1, shuffle=True, optimizer=name, average=True)
        expected, digests = run_without_faults(settings)
        with started(settings) as job:
            killed = inject_faults(job, settings.steps)
            job.await_step(max(settings.steps * 4 // 5, max(killed.values()) + 3))
            _kill_all(job)
            job.finish()
            result = [job.records(rank) for rank in job.ranks]
            same_weights &= job.digests() == digests
        changes = [abs(one["loss"] - expected[rank][one["step"]]["loss"]) for rank in job.ranks for one in result[rank]]
        complete = all({record["step"] for record in own} == set(range(settings.steps)) for own in result)
        met &= complete and not any(changes) and all(len({record["pid"] for record in own}) > 2 for own in result)
        measurements[f"difference in each rank's loss, including repeated steps, {name}"] = summary(changes)
    return {
        "requirement": "every loss, the final weights and their EMA bit-identical to the run without faults",
        "met": met and same_weights,
        "workload": f"{settings.workload()}; a tracked AveragedModel; {settings.steps} steps",
        "settings": {
            "without faults": LAUNCH,
            "with faults": "the same; SIGKILL for a data group's leader, each worker, and then all servers and workers",
        },
        "measurements": measurements,
        "weights_identical": same_weights,
    }
