"""Check that a long job stays as fast and as small as it began, while other clients create and delete models.

    python -m benchmarks.deployed.long_job --out benchmarks/results/long_job.json

It takes 30 minutes. benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import time
from typing import Any

from benchmarks.common import machine, markdown, results
from benchmarks.deployed.job import WARM_UP, Case, Job, figures, printed, started
from paramserver.lab import usage
from paramserver.server.observe.disk_space import DiskSpace

SAMPLE_S, DEAD = 1.0, 0.5
COLUMNS = {
    "minute": "Up to minute",
    "steps": "Steps so far",
    "models": "Deleted models",
    "step_ms": "Step, ms",
    "step_ms_worst": "Worst",
    "cpu_ms": "Servers' CPU time per step, ms",
    "memory_mb": "Memory, MB",
    "files": "Open files",
    "disk_mb": "Disk, MB",
}


def peaks(job: Job, until_s: float) -> dict[str, int]:
    """Watch the servers until `until_s`, and return the highest values that any of them reached."""
    disks = [DiskSpace(str(job.cluster.data_folder(node)), log="wal", snapshots="snapshots") for node in (1, 2, 3)]
    samples = []
    while True:
        job.check()
        for pid, disk in zip(job.pids, disks, strict=True):
            space = disk.sample_space()
            assert space is not None
            samples.append(
                (usage.resident_bytes(pid) / 1e6, usage.descriptors(pid), (space.log + space.snapshots) / 1e6)
            )
        if time.monotonic() >= until_s:
            return dict(
                zip(("memory_mb", "files", "disk_mb"), map(round, map(max, *samples, strict=False)), strict=True)
            )
        time.sleep(SAMPLE_S)


def measure(case: Case, minutes: float, intervals: int, pause_s: float, model_pause_s: float) -> list[dict[str, float]]:
    with started(case, WARM_UP, pause_s=pause_s, dead=DEAD) as job:
        others = job.start("other clients", "churn", pause_s=model_pause_s)
        done, began_s, series = len(job.steps(WARM_UP)), time.monotonic(), []
        for number in range(1, intervals + 1):
            used = peaks(job, began_s + 60 * minutes * number / intervals)
            steps = job.steps(done + 1)
            progress = {"minute": round((time.monotonic() - began_s) / 60, 1), "steps": len(steps)}
            series.append(progress | {"models": len(printed(others, "deleted"))} | figures(steps[done - 1 :]) | used)
            print(json.dumps(series[-1]), file=sys.stderr, flush=True)
            done = len(steps)
        return series


def table(result: dict[str, Any]) -> str:
    """Return the first and the last interval, and the memory in all of them."""
    series = result["series"]
    rows = ([one[key] for key in COLUMNS] for one in (series[0], series[-1]))
    sizes = [one["memory_mb"] for one in series]
    memory = f"In all {len(sizes)} intervals, the peak memory was between {min(sizes)} and {max(sizes)} MB."
    return markdown.sourced([*markdown.grid(list(COLUMNS.values()), rows), "", memory], result)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=30, help="[30]")
    parser.add_argument("--intervals", type=int, default=10, help="parts of the job that are reported separately [10]")
    parser.add_argument("--pause-s", type=float, default=0, help="emulated computation between two steps [0]")
    parser.add_argument("--model-pause-s", type=float, default=1, help="pause between two short-lived models [1]")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options, case = parser.parse_args(), Case(megabytes=1, rows=2000)
    if options.minutes <= 0 or options.intervals < 1 or min(options.pause_s, options.model_pause_s) < 0:
        parser.error("--minutes and --intervals must be positive, and a pause must not be negative")
    found = {
        "command": machine.command("deployed.long_job"),
        "machine": machine.machine(),
        "versions": machine.versions(),
    }
    series = measure(case, options.minutes, options.intervals, options.pause_s, options.model_pause_s)
    result = found | {"workload": case._asdict() | {"dead": DEAD}, "series": series}
    results.write(result, options.out)
    print(table(result))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # This removes the servers and their directories.
    main()
