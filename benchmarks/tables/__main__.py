"""Embedding tables on three replicas with fsync, compared with torch RPC and Redis.

    python -m benchmarks.tables --out tables.json

It needs .venv-torch, redis-server, 12 GB of memory and 30 GB of disk space.

In each step, a worker looks up and updates 4,096 x 26 Zipf-distributed ids with Adagrad, without a model. The other
systems keep one copy in memory, and their workers do not wait for each other. The systems take turns.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from pathlib import Path
from typing import Any

from benchmarks.common import machine, results
from benchmarks.peers import redis
from benchmarks.peers.environment import Unavailable, version
from benchmarks.tables import report, scale, speed
from benchmarks.tables.workload import IDS
from paramserver.numerics import kernels

PHASES = ("size", "snapshots", "checkpoint", "wiped_replica")
PARTS = ("speed", *PHASES, "rowwise")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, help="run these parts, and keep the others in --out")
    parser.add_argument("--systems", nargs="+", choices=speed.CLASSES, default=list(speed.CLASSES))
    parser.add_argument("--workers", nargs="+", type=int, default=[1, 2], help="[1 2]")
    parser.add_argument("--turns", type=int, default=5, help="[5]")
    parser.add_argument("--steps", type=int, default=15, help="per turn [15]")
    parser.add_argument("--rows", type=int, default=IDS, help=f"of the full table [{IDS}]")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    parts, began_s = options.only or PARTS, time.monotonic()
    kept = options.only and options.out and Path(options.out).exists()
    found: dict[str, Any] = json.loads(Path(options.out).read_text()) if kept else {}
    found |= {"benchmark": "tables", "command": machine.command("tables"), "machine": machine.machine()}
    found |= {"versions": machine.versions(), "replicas": 3, "durability": "fsync", "kernels": kernels.in_use()}

    def keep(figures: dict[str, Any]) -> None:
        """An interrupted run leaves the parts that it finished."""
        found.update(figures)
        found.update(ratios=report.ratios(found), wall_s=round(time.monotonic() - began_s))
        print(found["wall_s"], "s:", figures, file=sys.stderr)
        if options.out:
            results.save(found, options.out)

    if "speed" in parts:
        try:
            found["peers"] = _peers(options.systems)
        except Unavailable as error:
            raise SystemExit(f"a peer is missing; run `make test-torch`, and {error}") from None
        found |= {"steps_per_turn": options.steps, "speed_command": found["command"]}
        for workers in options.workers:
            measured = speed.measure(options.systems, workers, options.turns, options.steps)
            keep({"speed": found.get("speed", {}) | {str(workers): measured}})
    if phases := [phase for phase in PHASES if phase in parts]:
        for figures in scale.measure(options.rows, options.turns, options.steps, phases):
            keep({"rows": options.rows, **figures})
    if "rowwise" in parts:
        keep({"rows": options.rows, **scale.rowwise_memory(options.rows)})
    results.write(found, options.out)


def _peers(systems: list[str]) -> dict[str, str]:
    found = {"torch": version("torch", "torch")} if set(systems) - {speed.OURS} else {}
    if "redis" in systems:
        found |= {"redis-server": redis.server_version(), "hiredis": version("hiredis", "hiredis")}
    return found


if __name__ == "__main__":
    main()
