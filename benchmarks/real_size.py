"""A model of a real size on disks with a limited rate or capacity: step times, failover, bytes written and space.

    python -m benchmarks.real_size --out real_size.json
    python -m benchmarks.real_size --only steady --out real_size.json    # keeps the file's other cases

One worker trains with AdamW and without a pause, through three local servers at their default settings. All cases
together take about 20 minutes, and those with 475 MiB need 16 GB of memory and 60 GB of disk space.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Any

import numpy as np

import paramserver
from benchmarks.common import machine, results
from benchmarks.common.markdown import grid, sourced
from paramserver.consensus.runtime.policies.disk_budget import volume_bytes_min
from paramserver.errors import ParameterServerError
from paramserver.lab.chaos.replication import Replication
from paramserver.lab.cluster import Cluster, ServerOptions

Result = dict[str, Any]
Train = Callable[[int], list[float]]
STATE_PER_WEIGHT = 4
"""The state consists of two versions of the weights and AdamW's two moments."""
MULTIPLES = (3, 4, 6, 8)
"""The volumes to try, as multiples of the state. The first gives the smallest volume that the servers accept."""


@contextmanager
def training(mib: int, groups: int = 12, **disks: Any) -> Iterator[tuple[Cluster, Train]]:
    """Yield a cluster, and a function that trains some steps and returns their durations."""
    options = ServerOptions(flags=("--groups", str(groups)), **disks)
    with Cluster(options=options) as cluster, paramserver.connect(cluster.endpoints) as client:
        initial = {"w": np.zeros(mib << 18, np.float32)}
        gradients = {"w": np.random.default_rng(0).standard_normal(mib << 18, np.float32)}
        model = client.model("m", initial, optimizer=paramserver.adamw(1e-3), rank=0, ranks=1, initial=initial)

        def step() -> float:
            began_s = time.perf_counter()
            model.push_pull(gradients).result()
            return time.perf_counter() - began_s

        yield cluster, lambda steps: [step() for _ in range(steps)]


def steady(mib: int, steps: int) -> Result:
    with training(mib, disk_mb_per_s=(125,)) as (cluster, train):
        history = Replication()
        before = history.add(cluster.statuses(), time.monotonic())
        times = train(steps)
        return {
            "elections": before.elections_until(history.add(cluster.statuses(timeout_s=30), time.monotonic())),
            "first_30_mean_s": round(mean(times[:30]), 2),
            "mean_s": round(mean(times), 2),
            "longest_s": round(max(times), 2),
        }


def slower_disk(mib: int, steps: int, *, leads: bool) -> Result:
    with training(mib, disk_mb_per_s=(125, 125, 60)) as (cluster, train):
        if not leads:
            cluster.command("node", "drain", "3", "--leaders-only").check_returncode()
        times = train(steps)
        killed_s = cluster.kill(1)
        train(2)
        return {"mean_s": round(mean(times), 2), "two_steps_after_kill_s": round(time.monotonic() - killed_s, 1)}


def written(mib: int, steps: int, *, groups: int) -> Result:
    """Measure the server that writes most. The figure is too low unless the steps span several snapshots."""
    import psutil

    with training(mib, groups) as (cluster, train):
        servers = [psutil.Process(server.pid) for server in cluster.servers.values()]
        before = [server.io_counters().write_bytes for server in servers]
        times = train(steps)
        most = max(server.io_counters().write_bytes - count for server, count in zip(servers, before, strict=True))
        return {"mean_s": round(mean(times), 2), "written_per_model_byte": round(most / steps / (mib << 20), 2)}


def volume_mb(mib: int, multiple: int) -> int:
    """Return the servers' minimum volume for `mib` of weights, enlarged to `multiple` times the state, in MB."""
    state_bytes = STATE_PER_WEIGHT * (mib << 20)
    extra_bytes = (multiple - MULTIPLES[0]) * state_bytes
    return math.ceil((volume_bytes_min(state_bytes) + extra_bytes) / 1e6)


def smallest_volume(mib: int, steps: int) -> Result:
    """Try ever larger volumes until all steps complete."""
    failures = {}
    for multiple in MULTIPLES:
        disk_mb = volume_mb(mib, multiple)
        try:
            with training(mib, disk_mb=disk_mb) as (_, train):
                mean_s = round(mean(train(steps)), 2)
                return {"mean_s": mean_s, "state_multiple": multiple, "disk_mb": disk_mb, "failures": failures}
        except ParameterServerError as error:
            failures[multiple] = error.cause
    return {"error": f"no volume was large enough: {failures[MULTIPLES[-1]]}"}


CASES: dict[str, tuple[str, Callable[[int, int], Result], int, int]] = {
    "steady": ("125 MB/s", steady, 100, 100),
    "slow-leader": ("One of 60 MB/s", partial(slower_disk, leads=True), 100, 30),
    "slow-follower": ("One of 60 MB/s that leads nothing", partial(slower_disk, leads=False), 100, 30),
    "written-3": ("Unlimited, three groups", partial(written, groups=3), 475, 70),
    "written-12": ("Unlimited", partial(written, groups=12), 475, 70),
    "volume": ("Limited space", smallest_volume, 30, 100),
}
"""The description of the disks, the function, the MiB of weights and the steps of each case."""
FINDINGS = {
    "elections": "{} elections",
    "first_30_mean_s": "first 30 steps: {} s each",
    "longest_s": "longest step: {} s",
    "two_steps_after_kill_s": "two steps after another server is killed: {} s",
    "written_per_model_byte": "{} bytes written per model byte",
    "disk_mb": "fits in {} MB",
    "state_multiple": "that is {} times the state plus a fixed part",
    "error": "failed: {}",
}


def table(result: Result) -> str:
    rows = []
    for name, (disks, *_) in CASES.items():
        if one := result["cases"].get(name):
            found = "; ".join(text.format(one[key]) for key, text in FINDINGS.items() if key in one)
            rows.append((disks, one["mib"], one["steps"], one.get("mean_s"), found))
    head = ("Disks", "Weights, MiB", "Steps", "Mean step, s", "Result")
    return sourced(grid(head, rows), result | {"command": "`, `".join(commands(result["cases"]))})


def commands(cases: Result) -> list[str]:
    """Return the commands that measure these cases with the same sizes and numbers of steps."""
    by_flags: dict[str, list[str]] = {}
    for name, (_, _, mib, steps) in CASES.items():
        if one := cases.get(name):
            defaults = {"mib": mib, "steps": steps}
            flags = "".join(f" --{key} {one[key]}" for key, default in defaults.items() if one[key] != default)
            by_flags.setdefault(flags, []).append(f"--only {name}")
    return [f"python -m benchmarks.real_size {' '.join(names)}{flags}" for flags, names in by_flags.items()]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", action="append", choices=CASES, help="run this case; can be repeated [all]")
    parser.add_argument("--mib", type=int, help="the size of the weights [depends on the case]")
    parser.add_argument("--steps", type=int, help="[depends on the case]")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too, after each case")
    options = parser.parse_args()
    cases: Result = {}
    result = {"command": machine.command("real_size"), "machine": machine.machine(), "versions": machine.versions()}
    if options.only and options.out and Path(options.out).exists():
        earlier = json.loads(Path(options.out).read_text())
        if (earlier["versions"], earlier["machine"]["cpu"]) != (machine.versions(), machine.machine()["cpu"]):
            parser.error(f"{options.out} has results of other versions or another processor; choose another file")
        cases = earlier["cases"]
    for name in options.only or CASES:
        _, measure, mib, steps = CASES[name]
        mib, steps = options.mib or mib, options.steps or steps
        try:
            found = measure(mib, steps)
        except ParameterServerError as error:
            found = {"error": error.cause}
        cases[name] = {"mib": mib, "steps": steps, **found}
        if options.out:
            results.save({**result, "cases": cases}, options.out)
    results.write({**result, "cases": cases}, None)
    print(table({**result, "cases": cases}), file=sys.stderr)
    return int(any("error" in one for one in cases.values()))


if __name__ == "__main__":
    raise SystemExit(main())
