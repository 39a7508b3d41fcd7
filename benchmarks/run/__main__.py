"""Compare a DDP job that uses Run with the same job and its own checkpoints. See benchmarks/README.md."""

from __future__ import annotations

import argparse
import json
import sys
from importlib import metadata
from pathlib import Path

from benchmarks.common import machine, results
from benchmarks.run.run_size import ROWS, measure

STORED = Path(__file__).resolve().parents[1] / "results" / "run.json"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.run", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=ROWS, default=list(ROWS), help="the rows to run (default: all)")
    parser.add_argument("--rounds", nargs="+", type=int, default=[0, 1, 2], help="the rounds to run (default: 0 1 2)")
    parser.add_argument("--out", type=Path, default=STORED, help="the file to merge into (default: the stored results)")
    arguments = parser.parse_args()
    context = {"machine": machine.machine(), "versions": machine.versions() | {"torch": metadata.version("torch")}}
    rows = json.loads(arguments.out.read_text())["rows"] if arguments.out.exists() else {}
    for number in arguments.rounds:
        for name in arguments.only:
            print(f"running {name}, round {number}", file=sys.stderr, flush=True)
            rows.setdefault(name, {})[str(number)] = result = measure(number, ROWS[name])
            results.save({"command": "python -m benchmarks.run", **context, "rows": rows}, str(arguments.out))
            print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
