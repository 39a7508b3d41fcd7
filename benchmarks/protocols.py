"""Paxos compared with Raft in one run: commits, failovers, and a partition that only Paxos survives.

    python -m benchmarks.protocols

It runs the measurements of `benchmarks.commit` on both protocols in turns. `--parts` replaces only those parts of the
result in `--out`. In the partition, one of five voters misses some entries, and then becomes the only node that reaches
all others. The time runs from the loss of the leader to that node's first commit.
"""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

import paramserver
from benchmarks.commit import __main__ as commit
from benchmarks.commit import changes
from benchmarks.commit.cluster import Servers
from benchmarks.common import machine, markdown, results
from paramserver.admin.status import GroupSnapshot, NodeSnapshot
from paramserver.cli.protocol import PROTOCOLS
from paramserver.lab.cluster import Cluster, ServerOptions

LOADS = ((100, 1), (100, 32), (65_536, 32))
"""Pairs of bytes per command and commands in flight."""
WAIT_S = 5.0
"""How long a partitioned group gets to elect a leader."""
Samples = dict[str, dict[str, list[float | None]]]
"""Samples by row and protocol. A sample is None if no leader was elected within WAIT_S."""


def turns(count: int) -> Iterator[str]:
    """Yield the protocols in alternating order, so that changes in machine load affect both equally."""
    for turn in range(count):
        yield from reversed(PROTOCOLS) if turn % 2 else PROTOCOLS


def add(samples: Samples, row: str, protocol: str, *values: float | None) -> None:
    samples.setdefault(row, {}).setdefault(protocol, []).extend(values)


def throughput(directory: Path, options: argparse.Namespace) -> Samples:
    samples: Samples = {}
    for number, protocol in enumerate(turns(options.turns)):
        with Servers(directory / str(number), protocol=protocol) as servers:
            for size, inflight in LOADS:
                result = commit.measured(servers, "stream", size, inflight, options.seconds)
                add(samples, f"{size:,} bytes, {inflight} in flight", protocol, result["ops_per_s"])
    return samples


def commit_gaps(directory: Path, options: argparse.Namespace) -> Samples:
    samples: Samples = {}
    for number, protocol in enumerate(turns(2)):
        result = changes.kills(directory / str(number), options.kills // 2, protocol)
        add(samples, "Leader killed: gap in commits", protocol, *result["gaps_ms"])
    return samples


def partitions(directory: Path, options: argparse.Namespace) -> Samples:
    samples: Samples = {}
    for protocol in PROTOCOLS:
        flags = ("--protocol", protocol, "--groups", "1", "--prefer-after-ms", "0", "--segment-bytes", str(8 << 20))
        with Cluster(5, folder=directory / protocol, options=ServerOptions(flags=flags), links=True) as cluster:
            for number in range(options.partitions if protocol == "paxos" else 1):
                for killed in (True, False):
                    row = f"Lagging hub, leader {'killed' if killed else 'cut off'}"
                    add(samples, row, protocol, lagging_hub(cluster, number, killed=killed))
    return samples


def lagging_hub(cluster: Cluster, number: int, *, killed: bool) -> float | None:
    """Return the milliseconds from the loss of the metadata group's leader until the hub commits as the new leader.

    The hub is the only node that can still reach a majority, but its log is behind. Raft cannot elect such a node.
    """

    def state(node: int) -> GroupSnapshot | None:
        response = cluster.status(node)
        return response.group(0) if isinstance(response, NodeSnapshot) else None

    def last_indexes(*nodes: int) -> set[int]:
        return {result.last_index if (result := state(node)) else -node for node in nodes}

    cluster.wait_for(lambda: len(last_indexes(*cluster.servers)) == 1, "equal logs")
    leader = cluster.leader_of(0)
    others = [node for node in cluster.servers if node != leader]
    hub = others.pop(-1 - number % len(others))
    cluster.links.isolate(hub)
    with paramserver.connect([cluster.addresses[node] for node in (leader, *others)], timeout=60) as client:
        weights = {"w": np.zeros(4, np.float32)}
        client.model(f"ahead-{number}-{killed}", weights, optimizer=paramserver.sgd(1.0), initial=weights)
    cluster.wait_for(lambda: len(last_indexes(leader, *others)) == 1, "equal logs")
    for one, other in itertools.combinations(others, 2):
        cluster.links.both(one, other).cut()
    for node in others:
        cluster.links.both(hub, node).heal()
    time.sleep(1.0)  # The hub reconnects. The leader still has its quorum.
    ahead = min(last_indexes(*others))
    if cluster.leader_of(0) != leader or max(last_indexes(hub)) >= ahead:
        raise SystemExit("the partition was not established: the leader changed, or the hub does not lag")
    lost_s = time.monotonic()
    if killed:
        cluster.kill(leader)
    else:
        cluster.links.isolate(leader)
    resumed_ms = None
    while resumed_ms is None and time.monotonic() < lost_s + WAIT_S:
        time.sleep(0.01)
        if (result := state(hub)) is not None and result.leads and result.commit_index > ahead:
            resumed_ms = round((time.monotonic() - lost_s) * 1000, 1)
    cluster.links.heal()
    cluster.start()
    return resumed_ms


PARTS: dict[str, Callable[[Path, argparse.Namespace], Samples]] = {
    part.__name__: part for part in (throughput, commit_gaps, partitions)
}


def table(result: dict[str, Any]) -> str:
    rates, times = [], []
    for row, samples in result.get("throughput", {}).items():
        ratios = [paxos / raft for raft, paxos in zip(samples["raft"], samples["paxos"], strict=True)]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        rates.append((row, len(ratios), f"{statistics.median(ratios):.2f}", spread))
    faults = ("commit_gaps", "partitions")
    for row, samples in (item for part in faults for item in result.get(part, {}).items()):
        for protocol in PROTOCOLS:
            found = samples[protocol]
            if None in found:
                times.append(
                    (row, protocol, len(found), f"{found.count(None)} without a leader after {WAIT_S:g} s", None)
                )
            else:
                times.append((row, protocol, len(found), round(statistics.median(found), 1), max(found)))
    head = ("Commands", "Runs", "Median throughput, Paxos / Raft", "Range")
    lines = [*markdown.grid(head, rates), ""] if rates else []
    lines += markdown.grid(("Fault", "Protocol", "Samples", "Median, ms", "Worst, ms"), times)
    return markdown.sourced(lines, result)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", default=list(PARTS), choices=PARTS)
    parser.add_argument("--turns", default=5, type=int, help="throughput runs per protocol")
    parser.add_argument("--seconds", default=1.5, type=float, help="duration of each throughput measurement")
    parser.add_argument("--kills", default=20, type=int, help="leader kills per protocol")
    parser.add_argument("--partitions", default=4, type=int, help="partitions per kind for Paxos (Raft runs one)")
    parser.add_argument("--out", default="protocols.json", metavar="FILE")
    options = parser.parse_args()
    result = json.loads(Path(options.out).read_text()) if Path(options.out).exists() else {}
    result |= {"benchmark": "protocols", "command": "python -m benchmarks.protocols"}
    result |= {"machine": machine.machine(), "versions": machine.versions()}
    for part in options.parts:
        with tempfile.TemporaryDirectory(prefix="paramserver-protocols-") as directory:
            result[part] = PARTS[part](Path(directory), options)
        results.save(result, options.out)
        print(part, json.dumps(result[part]), flush=True)
    print(table(result))


if __name__ == "__main__":
    main()
