"""Measure commit speed and failover time, compared with etcd and PySyncObj.

    python -m benchmarks.commit --parts ours,etcd,pysyncobj,idle --out commit.json

Three nodes run as processes on loopback with fsync. The client runs in another process, and every command is
acknowledged. The state machine is an append-only counter on the real log, transport and runtime
(benchmarks/commit/server.py).

etcd runs with three members (`apt-get install --no-install-recommends etcd-server`). PySyncObj (`make install-peers`)
does not sync to disk, and its client runs in the leader's process. The result names any peer that is not installed.

Every figure comes from one run on one machine, so ratios are more portable than absolute figures. A full run takes
about five minutes. `--parts` selects parts, and `--quick` only checks that they work.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeAlias

from benchmarks.commit import changes, peer_pysyncobj, report
from benchmarks.commit.cluster import LoadFailed, Servers, load
from benchmarks.commit.report import KIB, MIB, Result, Row
from benchmarks.common import machine, results
from benchmarks.peers import etcd as peer_etcd
from benchmarks.peers.environment import Unavailable
from benchmarks.peers.processes import Processes
from benchmarks.peers.pysyncobj import PySyncObj
from paramserver.cli.protocol import PROTOCOLS
from paramserver.lab.usage import cpu_s

Loads: TypeAlias = Sequence[tuple[int, int]]
"""Pairs of bytes per command and commands in flight."""
STREAM_LOADS: Loads = ((100, 1), (100, 32), (100, 1024), (4 * KIB, 32), (64 * KIB, 32), (MIB, 16))
UNARY_LOADS: Loads = ((100, 1), (100, 32), (4 * KIB, 32))
ETCD_LOADS: Loads = ((100, 1), (100, 32), (4 * KIB, 32), (64 * KIB, 32), (MIB, 16))
PYSYNCOBJ_LOADS: Loads = ((100, 1), (100, 32), (100, 1024), (4 * KIB, 32), (64 * KIB, 32), (MIB, 16))
GROUPS = 100
IDLE_S = 10.0
QUIET_S = 6.0
"""How long all groups must sleep before the idle measurement. Transfers to preferred leaders wake groups at first."""
TRIES = 3
QUICK = {
    "seconds": 0.3,
    "kills": 2,
    "transfers": 2,
    "groups": 6,
    "idle_s": 0.5,
    "loads": [(100, 1), (100, 32), (MIB, 16)],
}


def ours(directory: Path, options: argparse.Namespace) -> Result:
    """Measure paramserver with commands batched on a stream, and then with one call per command."""
    rows = []
    with Servers(directory, protocol=options.protocol) as servers:
        for mode, loads in (("stream", STREAM_LOADS), ("unary", UNARY_LOADS)):
            for size, inflight in selected_loads(loads, options):
                result = measured(servers, mode, size, inflight, options.seconds)
                rows.append(row("paramserver", mode, size, inflight, "fsync", result))
    return {"rows": rows}


def measured(servers: Servers, mode: str, size: int, inflight: int, seconds: float) -> Row:
    """Measure one load. Retry if the client fails, as after a leader change, and report the attempts as `tries`."""
    for tries in range(1, TRIES + 1):
        leader = servers.leader()
        spent, count = cpu(servers), servers.count(leader)
        try:
            result = load(mode, servers.addresses[leader], size=size, inflight=inflight, seconds=seconds)
        except LoadFailed as error:
            if tries == TRIES:
                raise
            print(f"retrying: {error}", file=sys.stderr, flush=True)
            continue
        commands = max(1, servers.count(leader) - count)
        per_op = {node: (now - spent[node]) / commands * 1e6 for node, now in cpu(servers).items()}
        result["leader_cpu_us_per_op"] = round(per_op.pop(leader), 1)
        result["follower_cpu_us_per_op"] = round(max(per_op.values()), 1)
        return {**result, "tries": tries}
    raise AssertionError("the last try returns or raises")


def etcd(directory: Path, options: argparse.Namespace) -> Result:
    try:
        versions = peer_etcd.Etcd.versions()
    except Unavailable as install:
        return {"missing": {"etcd": str(install)}}
    rows = []
    with Processes(malloc=False, parent=directory) as owner:
        cluster = peer_etcd.Etcd(owner, 1)
        for size, inflight in selected_loads(ETCD_LOADS, options):
            result = load("etcd", cluster.leader_address(), size=size, inflight=inflight, seconds=options.seconds)
            rows.append(row("etcd", "unary", size, inflight, "fsync", result))
    return {"rows": rows, "peers": versions}


def pysyncobj(directory: Path, options: argparse.Namespace) -> Result:
    try:
        versions = PySyncObj.versions()
    except Unavailable as install:
        return {"missing": {"pysyncobj": str(install)}}
    durability = "none; client in the leader's process"
    rows = []
    loads = selected_loads(PYSYNCOBJ_LOADS, options)
    for subset in ([pair for pair in loads if pair[1] == 1], [pair for pair in loads if pair[1] > 1]):
        for result in peer_pysyncobj.run(directory, subset, options.seconds) if subset else ():
            rows.append(row("pysyncobj", "in process", result.pop("size"), result.pop("inflight"), durability, result))
    return {"rows": rows, "peers": versions}


def kills(directory: Path, options: argparse.Namespace) -> Result:
    return {"kills": print_progress("kills", changes.kills(directory, options.kills, options.protocol))}


def transfers(directory: Path, options: argparse.Namespace) -> Result:
    return {"transfers": print_progress("transfers", changes.transfers(directory, options.transfers, options.protocol))}


def idle(directory: Path, options: argparse.Namespace) -> Result:
    """Measure the CPU usage of many idle groups."""
    with Servers(directory, groups=options.groups, protocol=options.protocol) as servers:
        servers.await_leaders(options.groups)
        settled_s = servers.await_asleep(QUIET_S)
        began_s, spent = time.monotonic(), cpu(servers)
        time.sleep(options.idle_s)  # This is the measurement interval.
        wall_s = time.monotonic() - began_s
        percent = {node: round((now - spent[node]) / wall_s * 100, 2) for node, now in cpu(servers).items()}
        awake = servers.awake()
    result = {"groups": options.groups, "nodes": 3, "seconds": options.idle_s, "settled_s": round(settled_s, 1)}
    result |= {"awake_at_the_end": awake, "cpu_percent_of_a_core": percent, "worst_percent": max(percent.values())}
    return {"idle": print_progress("idle", result)}


PARTS: dict[str, Callable[[Path, argparse.Namespace], Result]] = {
    "ours": ours,
    "etcd": etcd,
    "pysyncobj": pysyncobj,
    "kills": kills,
    "transfers": transfers,
    "idle": idle,
}


def cpu(servers: Servers) -> dict[int, float]:
    return {node: cpu_s([pid]) for node, pid in servers.pids.items()}


def row(system: str, mode: str, size: int, inflight: int, durability: str, result: Row) -> Row:
    return print_progress(
        "row",
        {"system": system, "mode": mode, "bytes": size, "in_flight": inflight, "durability": durability, **result},
    )


def print_progress(what: str, result: Result) -> Result:
    """Print and return an intermediate result, because a full run takes minutes."""
    print(f"{what}: {result}", file=sys.stderr, flush=True)
    return result


def selected_loads(loads: Loads, options: argparse.Namespace) -> Loads:
    """Return the loads that `--loads` selects."""
    return [load for load in loads if options.loads is None or load in options.loads]


def run(options: argparse.Namespace) -> Result:
    result: Result = {
        "benchmark": "commit",
        "command": machine.command("commit"),
        "machine": machine.machine(),
        "versions": machine.versions(),
        "nodes": 3,
        "protocol": options.protocol,
        "quick": options.quick,
        "seconds_a_row": options.seconds,
        "rows": [],
        "peers": {},
        "missing": {},
    }
    began_s = time.monotonic()
    for part in options.parts:
        directory = Path(tempfile.mkdtemp(prefix="paramserver-commit-"))
        try:
            for key, value in PARTS[part](directory, options).items():
                if isinstance(value, list):
                    result[key] += value
                elif isinstance(result.get(key), dict):
                    result[key].update(value)
                else:
                    result[key] = value
        finally:
            shutil.rmtree(directory, ignore_errors=True)
    result["ratios"] = report.ratios(result["rows"])
    result["wall_s"] = round(time.monotonic() - began_s, 1)
    return result


def parse_parts(text: str) -> list[str]:
    parts = text.split(",")
    unknown = [part for part in parts if part not in PARTS]
    if unknown:
        raise argparse.ArgumentTypeError(f"unknown parts {unknown}; choose from {', '.join(PARTS)}")
    return parts


def parse_loads(text: str) -> list[tuple[int, int]]:
    pairs = (item.split(":") for item in text.split(","))
    return [(int(size), int(inflight)) for size, inflight in pairs]


def parsed(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", default=list(PARTS), type=parse_parts, metavar="PART,...", help=", ".join(PARTS))
    parser.add_argument("--loads", type=parse_loads, metavar="BYTES:INFLIGHT,...", help="measure only these rows")
    parser.add_argument("--seconds", default=3.0, type=float, help="duration of each row")
    parser.add_argument("--kills", default=100, type=int)
    parser.add_argument("--transfers", default=50, type=int)
    parser.add_argument("--groups", default=GROUPS, type=int, help="number of idle groups")
    parser.add_argument("--idle-s", default=IDLE_S, type=float, help="duration of the idle measurement")
    parser.add_argument("--protocol", default="raft", choices=PROTOCOLS, help="[raft]")
    parser.add_argument("--quick", action="store_true", help="run every part briefly: " + str(QUICK))
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args(arguments)
    if options.quick:
        vars(options).update(QUICK)
    return options


def main() -> None:
    options = parsed()
    result = run(options)
    results.write(result, options.out)
    print(report.table(result), flush=True)


if __name__ == "__main__":
    main()
