"""The rows that compare losses: with DDP, and with a run without faults. Neither depends on timing."""

from __future__ import annotations

import statistics
from dataclasses import replace
from typing import Any

from benchmarks.recipe.jobs import Job, started
from benchmarks.recipe.settings import DDP, LAUNCH, MAX_GRAD_NORM, MODEL, Settings
from benchmarks.recipe.summary import rounded, summary
from paramserver.lab.final import find_model

TOLERANCE = 1e-4


def run_without_faults(settings: Settings) -> tuple[list[list[dict[str, Any]]], list[str]]:
    """Each rank's records and the digests of the final weights, for a run without faults."""
    with started(settings) as job:
        job.finish()
        records = [job.records(rank) for rank in job.ranks]
        if any(len(own) != settings.steps for own in records):
            raise RuntimeError(f"a worker restarted in a run without faults:\n{job.output()}")
        return records, job.digests()


def mean_losses(records: list[list[dict[str, Any]]]) -> list[float]:
    return [statistics.fmean(record["loss"] for record in step) for step in zip(*records, strict=True)]


def agreement(quick: bool) -> dict[str, Any]:
    settings = Settings("paramserver", 8 if quick else 200)
    ours, ddp, single = (
        run_without_faults(replace(settings, system=system))[0] for system in ("paramserver", "ddp", "single")
    )
    per_rank = [abs(a["loss"] - b["loss"]) for pair in zip(ours, ddp, strict=True) for a, b in zip(*pair, strict=True)]
    our_mean, single_mean = (
        [abs(a - b) for a, b in zip(mean_losses(records), mean_losses(ddp), strict=True)] for records in (ours, single)
    )
    return {
        "requirement": "every loss within 1e-4 of DDP's, or no further from DDP than one process is",
        "met": max(per_rank) <= TOLERANCE or max(our_mean) <= max(single_mean),
        "workload": f"{settings.workload()}; {settings.steps} steps",
        "settings": {"paramserver": LAUNCH, "DDP": DDP, "one process": "both workers' batches, clip_grad_norm_"},
        "measurements": {
            "difference from DDP in each rank's loss, paramserver": summary(per_rank),
            "difference from DDP in the mean loss, paramserver": summary(our_mean),
            "difference from DDP in the mean loss, one process": summary(single_mean),
        },
        "first_loss": rounded(mean_losses(ours)[0]),
        "last_loss": rounded(mean_losses(ours)[-1]),
        "clipped_steps": sum(record["norm"] > MAX_GRAD_NORM for record in ours[0]),
    }


def inject_faults(job: Job, steps: int) -> dict[str, int]:
    """Kill a data group's leader and then each worker. Returns the last step that was logged before each kill."""
    cluster, killed = job.cluster, {}
    assert cluster is not None
    job.await_step(steps // 5)
    group = min(shard.group for shard in find_model(cluster.statuses(), MODEL).shards if shard.blocks)
    leader = cluster.leader_of(group)
    cluster.kill(leader)
    killed[f"leader of data group {group}"] = job.records(0)[-1]["step"]
    cluster.start_server(leader, wait=False)
    for rank in job.ranks:
        # Three more steps prove that all ranks have recovered from the previous kill.
        job.await_step(max(steps * (2 + rank) // 5, max(killed.values()) + 3))
        job.kill_worker(rank)
        killed[f"worker {rank}"] = job.records(rank)[-1]["step"]
    return killed


def recovery(quick: bool) -> dict[str, Any]:
    settings = Settings("paramserver", 20 if quick else 200, dropout=0.1, shuffle=True)
    expected, digests = run_without_faults(settings)
    with started(settings) as job:
        killed = inject_faults(job, settings.steps)
        job.finish()
        result, same_weights = [job.records(rank) for rank in job.ranks], job.digests() == digests
    differences = [abs(one["loss"] - expected[rank][one["step"]]["loss"]) for rank in job.ranks for one in result[rank]]
    complete = all({record["step"] for record in own} == set(range(settings.steps)) for own in result)
    restarts = [len({record["pid"] for record in own}) - 1 for own in result]
    return {
        "requirement": "every loss and the final weights bit-identical to the run without faults",
        "met": complete and not any(differences) and same_weights and all(restarts),
        "workload": f"{settings.workload()}; {settings.steps} steps",
        "settings": {
            "without faults": LAUNCH,
            "with faults": "the same; SIGKILL for " + ", ".join(f"{who} after step {at}" for who, at in killed.items()),
        },
        "measurements": {"difference in each rank's loss, including repeated steps": summary(differences)},
        "every_step_logged": complete,
        "weights_identical": same_weights,
        "restarts": restarts,
    }
