"""Alternate short versions of the headline benchmarks between commits, to tell a slowdown from noise.

    .venv-torch/bin/python -m benchmarks.compare OLD NEW [--only NAME...] [--turns N]

Each commit is exported to a temporary directory, and runs its own benchmark code. Every figure is a time in
milliseconds. The command exits with 1 if every run of the last commit is more than 5% slower than every run of the
first, and with 2 if a benchmark cannot run. `hosts`, `slow-links` and `shared-hosts` need root, iproute2 and nftables.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median

TOLERANCE = 1.05

# Each of these functions runs in a process that imports `benchmarks` and `paramserver` from the exported commit.


def _recipe(*, on_hosts: bool) -> float:
    import contextlib

    from benchmarks.recipe.jobs import started
    from benchmarks.recipe.settings import HOSTS, MBIT, Settings
    from paramserver.lab.hosts import Hosts

    settings = Settings("paramserver", 1000, **{"workers": HOSTS, "network": "emulated"} if on_hosts else {})
    with Hosts(HOSTS, mbit=MBIT) if on_hosts else contextlib.nullcontext() as hosts, started(settings, hosts) as job:
        job.await_step(5)
        while job.output().count("has a standby") < settings.workers:  # Starting standbys take CPU time.
            job.await_step(len(job.records(0)))
        job.await_step((first := len(job.records(0))) + (6 if on_hosts else 30))
        return 1e3 * median(b["time"] - a["time"] for a, b in pairwise(job.records(0)[first - 1 :]))


def _run() -> float:
    """Return the mean time of a step, because a median would hide the pauses for copies."""
    from benchmarks.recipe.jobs import started
    from benchmarks.recipe.settings import Settings

    with started(settings := Settings("run", 100_000, dropout=0.1, shuffle=True, interval=0)) as job:
        job.await_step(5)
        while job.output().count("has a standby") < settings.workers:
            job.await_step(len(job.records(0)))
        job.await_step((first := len(job.records(0))) + 200)
        return 1e3 * fmean(b["time"] - a["time"] for a, b in pairwise(job.records(0)[first - 1 :]))


def _local_update(*, shared: bool) -> float:
    from benchmarks.network import training
    from paramserver.lab.hosts import Hosts

    setting = training.COLOCATED if shared else training.SEPARATE
    with Hosts(setting.server_hosts.stop, mbit=setting.mbit) as hosts, training.Trainers(hosts, setting, 1.5) as job:
        job.call("ours", training.LOCAL, True)
        return 1e3 * setting.transfer_s * median(job.timed(3))


def _stall(fault: str, repetitions: int, key: str) -> float:
    with tempfile.TemporaryDirectory() as directory:
        plan = {"version": 1, "margin": 5, "rest_s": [0.3, 0.5], "baseline_s": 2.0}
        path = Path(directory, "plan.json")
        path.write_text(json.dumps(plan | {"faults": [{"kind": fault, "repetitions": repetitions}]}))
        chaos = ["chaos", "run", "--plan", str(path), "--seed", "1", "--out", f"{directory}/out"]
        core = Path(__file__).parents[1] / ".venv/bin/python"  # It has the data set that the workers train on.
        subprocess.run([core if core.exists() else sys.executable, "-m", "paramserver", *chaos], check=True)
        return float(json.loads(Path(directory, "out/chaos.json").read_text())["summary"]["stall_ms"][key]["p50"])


def _recommender() -> float:
    from benchmarks.tables.dlrm import step_ms

    return step_ms("collection", "26")


def _restart() -> float:
    import runpy

    measure = runpy.run_path(str(Path(__file__).with_name("restart.py")))["measure"]  # Older commits lack this file.
    return 1e3 * median(measure()["stalls_s"])


def _deployed() -> float:
    import runpy

    job = runpy.run_path(str(Path(__file__).with_name("deployed") / "job.py"))  # Older commits lack this file.
    return float(job["measure"](job["Case"](megabytes=4, rows=20_000))["step_ms"])


BENCHMARKS: dict[str, Callable[[], float]] = {
    "training": partial(_recipe, on_hosts=False),
    "run": _run,
    "hosts": partial(_recipe, on_hosts=True),
    "slow-links": partial(_local_update, shared=False),
    "shared-hosts": partial(_local_update, shared=True),
    "recommender": _recommender,
    "deployed": _deployed,
    "restart": _restart,
    "failover": partial(_stall, "kill_leader", 5, "kill_leader"),
    "transfer": partial(_stall, "transfer_storm", 3, "transfer"),
}


def export(commit: str, tree: Path) -> None:
    archive = subprocess.run(["git", "archive", commit], cwd=Path(__file__).parents[1], check=True, capture_output=True)
    tree.mkdir()
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=tree, check=True)
    for build in tree.glob("paramserver/*/kernels/build.py"):
        subprocess.run([sys.executable, build], check=True, capture_output=True)


def measure(name: str, tree: Path) -> float:
    code = f"import runpy; print(runpy.run_path({__file__!r})['BENCHMARKS'][{name!r}]())"
    environment = os.environ | {"PYTHONPATH": str(tree), "OMP_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": ""}
    done = subprocess.run([sys.executable, "-c", code], cwd=tree, env=environment, check=True, capture_output=True)
    return float(done.stdout.split()[-1])


def verdict(old: list[float], new: list[float]) -> str:
    if min(len(old), len(new)) < 2:
        return "too few runs to judge"
    return (
        "slower"
        if min(new) > TOLERANCE * max(old)
        else "faster"
        if min(old) > TOLERANCE * max(new)
        else "no clear change"
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commits", nargs="+", metavar="COMMIT", help="oldest first; more than two narrow down a change")
    parser.add_argument("--only", nargs="+", choices=BENCHMARKS, default=list(BENCHMARKS))
    parser.add_argument("--turns", type=int, default=3, help="runs per commit [3]")
    options, code = parser.parse_args(), 0
    if options.turns < 1:
        parser.error("--turns must be at least 1")
    with tempfile.TemporaryDirectory() as directory:
        trees = {Path(directory, str(number)): commit for number, commit in enumerate(options.commits)}
        for tree, commit in trees.items():
            try:
                export(commit, tree)
            except subprocess.CalledProcessError as error:
                parser.error(f"cannot export {commit}: {(error.stderr or b'').decode().strip()}")
        for name in options.only:
            times: dict[Path, list[float]] = {tree: [] for tree in trees}
            try:
                for turn in range(options.turns):
                    for tree in list(trees)[:: -1 if turn % 2 else 1]:
                        times[tree].append(measure(name, tree))
                        print(f"{name} at {trees[tree]}: {times[tree][-1]:.1f} ms", flush=True)
            except subprocess.CalledProcessError as error:
                print(f"{name} cannot run at {trees[tree]}:\n{error.stderr.decode()[-1000:]}", file=sys.stderr)
                code = 2
                continue
            old, new = next(iter(times.values())), next(reversed(times.values()))
            print(f"{name}: {median(new) / median(old):.2f} times as long; {verdict(old, new)}", flush=True)
            code = max(code, int(verdict(old, new) == "slower"))
    return code


if __name__ == "__main__":
    sys.exit(main())
