"""Measures lookups and asynchronous pushes of many small clients, in paramserver and in other systems.

    python -m benchmarks.clients ours tls redis rpc --points lookup:16:100 rows:16:100
    python -m benchmarks.clients ours 2e2517bc --points all --seconds 0.7
    python -m benchmarks.clients ours --servers 3 6 12 --points lookup:16:100 rows:16:100

A system is `ours`, `tls` (ours with mutual TLS), a peer, a commit of paramserver, or SERVERS/CLIENTS for two different
versions, as in `2e2517bc/ours`. The systems take turns in alternating order, and those that wait are paused. The ratios
compare the first system with the second.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

from benchmarks import compare
from benchmarks.clients import report
from benchmarks.clients.systems import PEERS, Ours, System
from benchmarks.clients.workload import WITH_TORCH, WORKLOADS, Point
from benchmarks.common import results
from benchmarks.common.machine import command, machine, versions
from benchmarks.common.our_cluster import Settings
from benchmarks.peers.environment import Unavailable

POINTS = "lookup:1:100 lookup:16:100 bounded:16:100 rows:16:100 dense:64"
ALL_POINTS = (
    "lookup:1 lookup:16 bounded:1 bounded:16 mixed:16 fields:16:32 grpc:16 rows:1 rows:4 large:1 large:4 rows:16 "
    "rows:64 placed:16 click:2:32 click:16:32 block:2 blocks:2 deepfm:2:256 recommender:2:1024"
)
"""The points with PyTorch come last, because its objects slow down the garbage collector of the client processes."""
FIRST_WARM_UP_S, WARM_UP_S = 0.5, 0.15


def _points(text: str) -> list[Point]:
    return [Point.parse(one) for one in (ALL_POINTS if text == "all" else text).split()]


def _parser() -> argparse.ArgumentParser:
    workloads = "\n".join(f"  {name:12} {text}" for name, text in WORKLOADS.items())
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=f"workloads:\n{workloads}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("systems", nargs="*", default=["ours", "floor"], help=f"the peers: {', '.join(PEERS)}")
    form = "WORKLOAD:CLIENTS[:KEYS[:MODELS]]"
    parser.add_argument("--points", nargs="+", type=_points, default=[_points(POINTS)], metavar=form, help="or all")
    parser.add_argument("--servers", nargs="+", type=int, default=[3], help="each with as many data groups [3]")
    parser.add_argument("--tls", action="store_true", help="use mutual TLS in paramserver")
    parser.add_argument("--link-mbit", type=float, default=0, help="limit each direction between two of its servers")
    parser.add_argument("--election-timeout-ms", type=int, default=2000, help="[2000]")
    parser.add_argument("--turns", type=int, default=5, help="bursts per system and point [5]")
    parser.add_argument("--seconds", type=float, default=2.0, help="the length of a burst [2]")
    parser.add_argument("--out", help="also write the result to this file")
    return parser


def _systems(options: argparse.Namespace, exports: Path) -> Iterator[System]:
    @cache
    def tree(commit: str) -> Path:
        if commit in ("ours", "tls"):
            return results.ROOT
        compare.export(commit, exports / commit)
        return exports / commit

    with_torch = any(one.workload in WITH_TORCH for one in options.points)
    for name in options.systems:
        if name in PEERS:
            yield PEERS[name](name)
            continue
        trees = [tree(commit) for commit in name.split("/")]
        for count in options.servers:
            tls = options.tls or name == "tls"
            settings = Settings(count, tls, options.election_timeout_ms, trees[0], trees[-1], options.link_mbit)
            yield Ours(
                name if len(options.servers) == 1 else f"{name}, {count} servers", settings, with_torch=with_torch
            )


def _measure(systems: list[System], point: Point, options: argparse.Namespace) -> dict[str, list[dict[str, float]]]:
    bursts: dict[str, list[dict[str, float]]] = {system.name: [] for system in systems}
    for turn in range(options.turns):
        for system in systems[:: -1 if turn % 2 else 1]:
            with system.tree.thawed():
                system.run(point, WARM_UP_S if turn else FIRST_WARM_UP_S)
                bursts[system.name].append(system.burst(point, options.seconds))
    return bursts


def main() -> None:
    options = (parser := _parser()).parse_args()
    options.points = [point for some in options.points for point in some]
    result: dict[str, Any] = {"command": command("clients"), "machine": machine(), "versions": versions()}
    result |= {"peers": {}, "missing": {}, "points": {}}
    with contextlib.ExitStack() as stack:
        systems = []
        try:
            wanted = list(_systems(options, Path(stack.enter_context(tempfile.TemporaryDirectory()))))
        except subprocess.CalledProcessError as error:
            parser.error(f"a system is neither a peer nor a commit: {error.stderr.decode().strip()}")
        for system in wanted:
            try:
                systems.append(stack.enter_context(system))
            except Unavailable as error:
                result["missing"][system.name] = str(error)
                continue
            result["peers"] |= system.versions
            system.tree.freeze()
        for point in options.points:
            result["points"][point.name] = bursts = _measure(
                [one for one in systems if one.runs(point)], point, options
            )
            print(*report.progress(point, bursts), sep="\n", file=sys.stderr, flush=True)
    results.write(result, options.out)
    print(report.summary(result), file=sys.stderr)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # This removes the servers and their directories.
    main()
