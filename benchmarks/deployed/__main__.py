"""Compare twelve groups and TLS, as the Helm chart installs them, with three groups without TLS.

    python -m benchmarks.deployed --out benchmarks/results/deployed.json

It takes about five minutes. benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks import compare
from benchmarks.common import machine, results
from benchmarks.deployed import job, report, subnormal


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    usual = [name for name in report.RATIOS if name != "cpu"]
    parser.add_argument("--only", nargs="+", choices=report.RATIOS, default=usual, help="[all but `cpu`]")
    parser.add_argument("--turns", type=int, default=3, help="runs per case [3]")
    parser.add_argument("--warm-up", type=int, default=job.WARM_UP, help=f"steps that do not count [{job.WARM_UP}]")
    parser.add_argument("--steps", type=int, default=job.STEPS, help=f"steps that count in each run [{job.STEPS}]")
    parser.add_argument("--baseline", default=report.RELEASED, metavar="COMMIT", help="for `cpu` [release 0.7.0]")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here after each turn")
    options = parser.parse_args()
    if min(options.turns, options.warm_up, options.steps) < 1:
        parser.error("--turns, --warm-up and --steps must be at least 1")
    needed = {case for name in options.only for case in report.RATIOS[name].cases}
    runs: dict[str, list[dict[str, float]]] = {name: [] for name in (*report.CASES, report.SUBNORMAL) if name in needed}
    found: dict[str, Any] = {
        "command": machine.command("deployed"),
        "machine": machine.machine(),
        "versions": machine.versions(),
    }
    found |= {"baseline": options.baseline, "warm_up": options.warm_up, "steps": options.steps}
    found |= {"workloads": {name: case._asdict() for name, case in report.CASES.items() if name in runs}, "runs": runs}
    with tempfile.TemporaryDirectory() as directory:
        older = Path(directory, "tree")
        try:
            if report.BASELINE in runs:
                compare.export(options.baseline, older)
        except subprocess.CalledProcessError as error:
            parser.error(f"cannot export {options.baseline}: {(error.stderr or b'').decode().strip()}")
        for turn in range(options.turns):
            for name in list(runs)[:: -1 if turn % 2 else 1]:
                if name == report.SUBNORMAL:
                    runs[name].append(subnormal.measure())
                else:
                    tree = older if name == report.BASELINE else results.ROOT
                    runs[name].append(job.measure(report.CASES[name], tree, options.warm_up, options.steps))
                print(name, runs[name][-1], file=sys.stderr, flush=True)
            if options.out:
                results.save(found, options.out)
    print(report.table(found))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # This removes the servers and their directories.
    main()
