"""Measures step time on rate-limited links, compared with DDP, gloo's all-reduce and plain TCP.

Needs root on Linux, iproute2, nftables and PyTorch, and takes about 25 minutes. Exits with 2 if something is missing,
and with 1 if a worker received wrong weights.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
from pathlib import Path
from typing import Any

from benchmarks.common.machine import machine, versions
from benchmarks.common.results import save
from benchmarks.network import disturbances, steps, training
from benchmarks.peers.environment import Unavailable, version
from paramserver.lab.hosts import unavailable
from paramserver.processes.errors import ProcessError

PARTS = {**training.PARTS, **training.MUON_PARTS, **steps.PARTS, "disturbances": disturbances.measure}


def pooled(runs: list[list[steps.Row]]) -> list[steps.Row]:
    """Return the rows of the first run, with the step times, elections and checks of all runs."""
    for later in runs[1:]:
        for row, again in zip(runs[0], later, strict=True):
            if isinstance(row.get("transfers"), list):
                row["transfers"] += again["transfers"]
            if "elections" in row:
                row["elections"] += again["elections"]
            if "exact" in row:
                row["exact"] &= again["exact"]
    return runs[0]


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.network", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS), help="measure only these parts")
    parser.add_argument("--out", help="the JSON file to write; it keeps the other parts if they are of this release")
    parser.add_argument("--runs", type=int, default=1, help="repeat each part, and pool its step times [1]")
    options = parser.parse_args(arguments)
    if (problem := unavailable()) is not None:
        print(f"This benchmark cannot run here: {problem}.", file=sys.stderr)
        return 2
    try:
        torch = version("torch", "torch")
    except Unavailable as remedy:
        print(f"This benchmark needs PyTorch for gloo: run `{remedy}`.", file=sys.stderr)
        return 2
    before = json.loads(Path(options.out).read_text()) if options.out and Path(options.out).exists() else {}
    kept = before["parts"] if before.get("versions") == versions() else {}
    result: dict[str, Any] = {
        "command": parser.prog,
        "machine": machine(),
        "versions": versions(),
        "peers": {"torch": torch},
        "congestion": Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip(),
        "parts": kept,
    }
    for name in options.only:
        try:
            rows = result["parts"][name] = pooled([PARTS[name]() for _ in range(options.runs)])
        except ProcessError as error:
            print(f"Part {name} failed: {error}", file=sys.stderr)
            return 2
        print(*map(json.dumps, rows), sep="\n", flush=True)
        if not all(row.get("exact", True) for row in rows):
            print(f"In part {name}, a worker received wrong weights.", file=sys.stderr)
            return 1
        if options.out:
            save(result, options.out)
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the servers' directories are removed.
    sys.exit(main(sys.argv[1:]))
