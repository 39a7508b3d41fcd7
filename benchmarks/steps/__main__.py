"""Measures the duration and CPU time of a synchronous step, alongside torch RPC, gloo, the disk and other commits.

    python -m benchmarks.steps rpc gloo disk --points dense:2:64 dense:2:16384
    python -m benchmarks.steps 47fa3cdd --points all

paramserver is always measured, with three servers that sync their logs. The systems take turns in alternating order,
and those that wait are paused. Every worker of a dense workload checks its weights after each turn.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from benchmarks import compare
from benchmarks.common import results
from benchmarks.common.machine import command, machine, versions
from benchmarks.peers.environment import Unavailable
from benchmarks.steps import report
from benchmarks.steps.points import OTHER_POINTS, USUAL_POINTS, WORKLOADS, Point
from benchmarks.steps.systems import PEERS, Ours, System

POINTS = "dense:2:64 dense:2:1024 dense:2:16384"
ALL_POINTS = f"{USUAL_POINTS} {OTHER_POINTS}"


def _points(text: str) -> list[Point]:
    return [Point.parse(one) for one in (ALL_POINTS if text == "all" else text).split()]


def _parser() -> argparse.ArgumentParser:
    workloads = "\n".join(f"  {name:12} {text}" for name, text in WORKLOADS.items())
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=f"workloads:\n{workloads}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("others", nargs="*", metavar="SYSTEM", help=f"{', '.join(PEERS)}, or a commit of paramserver")
    form = "WORKLOAD:WORKERS[:KIB]"
    parser.add_argument("--points", nargs="+", type=_points, default=[_points(POINTS)], metavar=form, help="or all")
    parser.add_argument("--turns", type=int, default=5, help="turns per system and point [5]")
    parser.add_argument("--seconds", type=float, default=0.5, help="the length of a turn, at least three steps [0.5]")
    parser.add_argument("--out", help="also write the result to this file, after each point")
    return parser


def _systems(point: Point, sources: Mapping[str, Path], peers: list[str]) -> Iterator[System]:
    yield from (Ours(name, point, source) for name, source in sources.items())
    yield from (PEERS[name](name, point) for name in peers if PEERS[name].runs(point))


def _measure(wanted: Iterator[System], turns: int, seconds: float) -> dict[str, report.Turns]:
    with contextlib.ExitStack() as stack:
        systems = [stack.enter_context(system) for system in wanted]
        for system in reversed(systems):
            system.start_workers()
            with system.tree.thawed():
                system.warm_up(seconds)
        figures: dict[str, report.Turns] = {system.name: [] for system in systems}
        for turn in range(turns):
            for system in systems[:: -1 if turn % 2 else 1]:
                with system.tree.thawed():
                    figures[system.name].append(system.turn(seconds))
    return figures


def main() -> None:
    options = (parser := _parser()).parse_args()
    peers = [name for name in options.others if name in PEERS]
    commits = [name for name in options.others if name not in PEERS]
    result: dict[str, Any] = {"command": command("steps"), "machine": machine(), "versions": versions(), "points": {}}
    with tempfile.TemporaryDirectory() as exports:
        sources = {report.OURS: results.ROOT} | {name: Path(exports, str(at)) for at, name in enumerate(commits)}
        try:
            result["peers"] = dict(item for name in peers for item in PEERS[name].versions().items())
            for commit in commits:
                compare.export(commit, sources[commit])
        except Unavailable as remedy:
            parser.error(f"the peers need PyTorch: run `{remedy}`")
        except subprocess.CalledProcessError as error:
            parser.error(f"a system is neither a peer nor a commit: {error.stderr.decode().strip()}")
        for point in (point for some in options.points for point in some):
            print(point.name, file=sys.stderr, flush=True)
            result["points"][point.name] = _measure(_systems(point, sources, peers), options.turns, options.seconds)
            if options.out:
                results.save(result | {"incomplete": True}, options.out)
    if options.out:
        results.save(result, options.out)
    print(report.table(result))
    for commit in commits:
        print(f"\nRatios to {commit}:\n\n{report.ratios(report.ratio_rows(result['points'], commit))}")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # This removes the servers and their directories.
    main()
