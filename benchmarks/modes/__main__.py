"""Compare the synchronous and asynchronous training modes.

Four workers train the bundled MLP on three servers with fsync. In `straggler` one worker is always five times slower,
and in `jitter` a random worker is. They sleep to represent a larger model. `cost` has no sleep. `accuracy` lowers the
learning rate to zero, because SSP can end several points below BSP at a constant rate.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

os.environ["OMP_NUM_THREADS"] = "1"  # before NumPy is imported

from benchmarks.common import machine, results
from benchmarks.modes import dense, tables
from benchmarks.modes.workers import team
from benchmarks.peers.environment import Unavailable

DENSE = {"straggler": dense.straggler, "jitter": dense.jitter, "cost": dense.cost, "accuracy": dense.accuracy}
ROWS = (*DENSE, "tables")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.modes", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=ROWS, default=list(ROWS), help="the rows to run (default: all)")
    parser.add_argument("--quick", action="store_true", help="use small sizes")
    parser.add_argument("--out", type=Path, help="the file to merge the rows into")
    arguments = parser.parse_args()
    out = arguments.out
    context = {"command": machine.command("modes"), "machine": machine.machine(), "versions": machine.versions()}
    rows = {}

    def run(name: str, measure: Callable[[bool], dict[str, Any]]) -> None:
        print(f"running {name}", file=sys.stderr, flush=True)
        start = time.monotonic()
        rows[name] = measure(arguments.quick) | context | {"wall_s": round(time.monotonic() - start)}
        if out:  # after every row, so that a later failure loses nothing
            stored = (json.loads(out.read_text())["rows"] if out.exists() else {}) | {name: rows[name]}
            results.save({"rows": {key: stored[key] for key in ROWS if key in stored}}, str(out))

    if names := [name for name in DENSE if name in arguments.only]:
        with team() as workers:
            for name in names:
                run(name, partial(DENSE[name], workers))
    if "tables" in arguments.only:
        try:
            run("tables", tables.throughput)
        except Unavailable as error:
            raise SystemExit(f"the row `tables` needs PyTorch; run `make test-torch`, and {error}") from None
    results.write({"rows": rows}, None)
    return 0


if __name__ == "__main__":
    sys.exit(main())
