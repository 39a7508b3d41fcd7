"""Measure a cluster under ten times its capacity, or with workers that push as fast as they can.

    python -m benchmarks.overload --seconds 120 --out overload.json
    python -m benchmarks.overload --workers 8 --seconds 120 --out overload_workers.json
    python -m benchmarks.overload --quick

Three servers run with fsync, and the clients use only the public API. Without `--workers`, the first sixth of the run
uses as many pushers and pullers as the cluster admits (`--streams` and `--pulls` set each server's limits). The rest
uses ten times as many. Goodput counts acknowledged steps and completed pulls, both in fp32 model bytes. Peak goodput is
measured in the first part. Clients run at a lower priority, because they represent other machines.

Exits with 1 if a check failed. `--quick` runs only the checks that do not depend on timing.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.common import machine, results
from benchmarks.overload.watch import Watch, slope
from paramserver.lab import records
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.processes.child import Child

ROOT = Path(__file__).resolve().parents[2]
MIB = 1 << 20
TIMES = 10
READY_S = 90.0
SAMPLE_S = 0.5
GOODPUT_MIN = 0.8
FLAT_MB_PER_MINUTE = 10.0
FLAT_SHARE_PER_MINUTE = 0.05
FLAT_DESCRIPTORS_PER_MINUTE = 2.0
DESCRIPTORS_MORE_MAX = 64
LAG_P99_MS_MAX = 10.0
WORKERS_MODEL_MB = 16
WARM_UP_STEPS = 5
BUSY = "refused_RESOURCE_EXHAUSTED_BUSY"
QUICK_NICE = 5
"""The clients' nice value with `--quick`. On a busy test machine, the lowest priority would starve them."""
QUICK_FLAGS = ("--heartbeat-ms", "200", "--election-timeout-ms", "3000")
"""Longer timeouts for `--quick`. A busy test machine can delay a server for longer than the default election
timeout.
"""


def main(arguments: list[str] | None = None) -> int:
    options = parsed(arguments)
    result = run(options)
    results.write(result, options.out)
    return 0 if all(result["checks"].values()) else 1


def parsed(arguments: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=120.0, help="total duration of all parts")
    parser.add_argument("--workers", type=int, default=0, help="ranks of one model that push as fast as they can")
    parser.add_argument("--model-mb", type=float, default=0, help="model size per pusher, or total with --workers")
    parser.add_argument("--processes", type=int, default=2, help="number of client processes")
    parser.add_argument("--load", type=int, default=4, help="pushers and pullers that the cluster admits")
    parser.add_argument("--streams", type=int, default=8, help="--streams-max of each server")
    parser.add_argument("--pulls", type=int, default=4, help="--pulls-max of each server")
    parser.add_argument("--window-mb", type=int, default=16, help="size of each of the servers' byte windows")
    parser.add_argument("--hot", action="store_true", help="all clients pull the same model")
    parser.add_argument("--quick", action="store_true", help="apply load for 6 s, and skip timing-dependent checks")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args(arguments)
    if options.quick:
        options.seconds = min(options.seconds, 6.0)
        options.load, options.streams, options.pulls = 2, 4, 2
    options.model_mb = options.model_mb or (WORKERS_MODEL_MB if options.workers else 1)
    return options


def run(options: argparse.Namespace) -> dict[str, Any]:
    measured = workers(options) if options.workers else overload(options)
    return {
        "benchmark": "overload",
        "command": machine.command("overload"),
        "machine": machine.machine(),
        "versions": machine.versions(),
        **measured,
    }


# --- ten times the load


def overload(options: argparse.Namespace) -> dict[str, Any]:
    flags = ["--streams-max", str(options.streams), "--pulls-max", str(options.pulls)]
    for window in ("window", "pulls", "replies", "uncommitted"):
        flags += [f"--{window}-bytes" + ("" if window == "window" else "-max"), str(options.window_mb * MIB)]
    if options.quick:
        flags += QUICK_FLAGS
    with Cluster(3, options=ServerOptions(flags=tuple(flags))) as cluster:
        control_file, clients = start_clients(cluster, options)
        watch = Watch(cluster)
        per_process = max(1, options.load // options.processes)
        tell(control_file, per_process)
        peak_from = settle(watch, clients, options.seconds / 24)
        flood_from = sample_for(watch, clients, options.seconds / 6)
        tell(control_file, TIMES * per_process)
        end = sample_for(watch, clients, options.seconds * 5 / 6)
        if options.quick:
            end = await_all(watch, clients, ("steps", "pulls", BUSY))
        peak, goodput = rate(clients, peak_from, flood_from), rate(clients, flood_from, end)
        report = watch.report(peak_from)
        counts = Counter({name: count for name, count in counted(clients).items() if not name[-1].isdigit()})
        counters = {str(node.node): dict(node.counters) for node in cluster.statuses() if hasattr(node, "counters")}
    peak_mb, good_mb = round(peak / 1e6, 1), round(goodput / 1e6, 1)
    ratio = round(goodput / peak, 3) if peak else None
    checks = always(report, counts)
    checks["something_was_refused"] = counts[BUSY] > 0
    if not options.quick:
        checks["goodput"] = ratio is not None and ratio >= GOODPUT_MIN
        checks |= timing_checks(report)
    return {
        "mode": "hot" if options.hot else "overload",
        "seconds": options.seconds,
        "clients": {
            "peak": 2 * per_process * options.processes,
            "overload": 2 * TIMES * per_process * options.processes,
        },
        "peak_mb_per_s": peak_mb,
        "goodput_mb_per_s": good_mb,
        "goodput_ratio": ratio,
        "attempts": dict(sorted(counts.items())),
        **report,
        "checks": checks,
        "counters": counters,
    }


def start_clients(cluster: Cluster, options: argparse.Namespace) -> tuple[Path, list[Child]]:
    control_file = cluster.folder / "orders"
    tell(control_file, 0)
    per_process = TIMES * max(1, options.load // options.processes)
    clients = []
    for number in range(options.processes):
        command = [sys.executable, "-m", "benchmarks.overload.flood", "--servers", cluster.endpoints]
        command += ["--orders", str(control_file), "--number", str(number)]
        command += ["--pushers", str(per_process), "--pullers", str(per_process)]
        command += ["--model-bytes", str(int(options.model_mb * MIB)), "--block-bytes", str(MIB // 4)]
        command += ["--hot"] * options.hot
        command += ["--nice", str(QUICK_NICE)] * options.quick
        clients.append(cluster.start_child(f"flood {number}", command, {"PYTHONPATH": str(ROOT)}))
    for client in clients:
        client.await_line("ready", READY_S)
    return control_file, clients


def tell(control_file: Path, count: int) -> None:
    """Atomically write the number of pushers and pullers that each client process should run."""
    new = control_file.with_suffix(".new")
    new.write_text(str(count))
    new.rename(control_file)


def settle(watch: Watch, clients: list[Child], seconds: float) -> float:
    """Let the load stabilize, discard the samples so far, and return the time of a new first sample."""
    sample_for(watch, clients, seconds)
    watch.samples.clear()
    return sample_for(watch, clients, 0.0)


def sample_for(watch: Watch, processes: list[Child], seconds: float) -> float:
    """Sample the servers for `seconds`, and return the time of the last sample. Exits if a process has died."""
    end = time.monotonic() + seconds
    while True:
        sample = watch.sample()
        for child in (*processes, *watch.cluster.servers.values()):
            if not child.running:
                raise SystemExit(f"{child.name} exited with {child.code}:\n{child.last_words()}")
        if time.monotonic() >= end:
            return sample.t
        time.sleep(min(SAMPLE_S, max(0.0, end - time.monotonic())))


def await_all(watch: Watch, clients: list[Child], names: Sequence[str]) -> float:
    """Sample until each named counter is nonzero, or until the timeout. Return the time of the last sample."""
    deadline = time.monotonic() + READY_S
    while True:
        end = sample_for(watch, clients, 0.0)
        counts = counted(clients)
        if all(counts[name] for name in names) or end > deadline:
            return end
        time.sleep(SAMPLE_S)


def reports(client: Child) -> list[dict[str, Any]]:
    return [
        json.loads(line) for line in client.output().splitlines(keepends=True) if line[0] == "{" and line[-1] == "\n"
    ]


def rate(clients: list[Child], begin: float, end: float) -> float:
    """Return the bytes per second that the clients report between the two times."""
    total = 0.0
    for client in clients:
        points = [(one["t"], one.get("bytes", 0)) for one in reports(client) if begin <= one["t"] <= end]
        total += slope(points)
    return total


def counted(clients: list[Child]) -> Counter[str]:
    """Return the sum of the clients' latest counters."""
    counts: Counter[str] = Counter()
    for client in clients:
        last = (reports(client) or [{}])[-1]
        counts.update({name: count for name, count in last.items() if name not in ("t", "active")})
    return counts


# --- workers that push as fast as they can


def workers(options: argparse.Namespace) -> dict[str, Any]:
    model_bytes = int(options.model_mb * MIB)
    with Cluster(3) as cluster:
        files = [cluster.folder / f"load-{rank}.record" for rank in range(options.workers)]
        load = [start_rank(cluster, rank, options.workers, model_bytes, file) for rank, file in enumerate(files)]
        cluster.wait_for(lambda: min(steps(files)) >= WARM_UP_STEPS, "the first steps", READY_S)
        watch = Watch(cluster)
        first, begin = steps(files), settle(watch, load, 0.0)
        end = sample_for(watch, load, options.seconds)
        done = sum(steps(files)) - sum(first)
        report = watch.report(begin)
    checks = always(report, Counter())
    checks["steps_were_made"] = done > 0
    if not options.quick:
        checks |= timing_checks(report)
    return {
        "mode": "workers",
        "seconds": options.seconds,
        "workers": options.workers,
        "model_mb": options.model_mb,
        "mb_per_s": round(done * 2 * model_bytes / (end - begin) / 1e6, 1),
        **report,
        "checks": checks,
    }


def start_rank(cluster: Cluster, rank: int, ranks: int, model_bytes: int, file: Path) -> Child:
    command = [sys.executable, "-m", "benchmarks.overload.load", "--servers", cluster.endpoints]
    command += ["--rank", str(rank), "--ranks", str(ranks), "--model-bytes", str(model_bytes), "--record", str(file)]
    return cluster.start_child(f"load {rank}", command, {"PYTHONPATH": str(ROOT)})


def steps(files: list[Path]) -> list[int]:
    return [records.read(file, rank).last_step + 1 for rank, file in enumerate(files)]


# --- checks


def always(report: dict[str, Any], counts: Counter[str]) -> dict[str, bool]:
    """Return the checks that must pass on any machine."""
    expected = (BUSY, "refused_DEADLINE_EXCEEDED", "refused_CANCELLED")
    return {
        "no_leader_changes": report["leader_changes"] == 0,
        "memory_within_its_bound": all(one["mb_max"] <= one["mb_bound"] for one in report["memory"].values()),
        "descriptors_bounded": all(
            one["max"] <= one["begin"] + DESCRIPTORS_MORE_MAX for one in report["descriptors"].values()
        ),
        "status_always_answers": report["answers"] == report["questions"],
        "refusals_name_a_time": not counts["refused_without_a_time"],
        "who_was_refused_waits": not counts["came_too_early"],
        "nothing_else_was_refused": not [
            name for name in counts if name.startswith("refused_R") and name not in expected
        ],
        "nobody_failed": not [name for name in counts if name.startswith("failed_")],
    }


def timing_checks(report: dict[str, Any]) -> dict[str, bool]:
    """Return the checks that depend on timing, and therefore need an idle machine."""
    return {
        "memory_flat": all(
            one["mb_per_minute"] <= max(FLAT_MB_PER_MINUTE, FLAT_SHARE_PER_MINUTE * one["mb_begin"])
            for one in report["memory"].values()
        ),
        "descriptors_flat": all(
            one["per_minute"] <= FLAT_DESCRIPTORS_PER_MINUTE for one in report["descriptors"].values()
        ),
        "loop_lag_p99": all(one["p99"] <= LAG_P99_MS_MAX for one in report["loop_lag_ms"].values()),
    }


if __name__ == "__main__":
    sys.exit(main())
