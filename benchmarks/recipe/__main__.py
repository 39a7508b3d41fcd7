"""Compare the standard PyTorch training recipe on paramserver with DDP.

`agreement` and `optimizers` compare the losses with DDP's. `recovery`, `optimizer_recovery` and `host_loss` compare
runs with and without faults. `rate` and `clipping` time those features. `goodput` and `hosts` count the steps per
minute that are not repetitions, while workers are killed, and take about 11 minutes each.

`hosts` and `host_loss` need root, iproute2 and nftables, and `host_loss` downloads DistilGPT2. The exit code is 1 if a
loss differs from DDP's by more than 1e-4 and by more than a single process does, or if faults change the weights.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from importlib import metadata
from pathlib import Path

os.environ["OMP_NUM_THREADS"] = "1"  # before NumPy and PyTorch are imported

from benchmarks.common import machine, results
from benchmarks.recipe import any_optimizer
from benchmarks.recipe.goodput import goodput, on_hosts
from benchmarks.recipe.host_loss import host_loss
from benchmarks.recipe.losses import agreement, recovery
from benchmarks.recipe.step_time import clipping, rate

ROWS = {
    "agreement": agreement,
    "recovery": recovery,
    "optimizers": any_optimizer.agreement,
    "optimizer_recovery": any_optimizer.recovery,
    "host_loss": host_loss,
    "rate": rate,
    "clipping": clipping,
    "goodput": goodput,
    "hosts": on_hosts,
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.recipe", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=ROWS, default=list(ROWS), help="the rows to run (default: all)")
    parser.add_argument("--quick", action="store_true", help="use small sizes")
    parser.add_argument("--out", type=Path, help="the file to merge the rows into")
    arguments = parser.parse_args()
    out = arguments.out
    stored = json.loads(out.read_text())["rows"] if out and out.exists() else {}
    context = {
        "quick": arguments.quick,
        "command": machine.command("recipe"),
        "machine": machine.machine(),
        "versions": machine.versions() | {one: metadata.version(one) for one in ("torch", "transformers", "torchdata")},
    }
    rows = {}
    for name in arguments.only:
        print(f"running {name}", file=sys.stderr, flush=True)
        start = time.monotonic()
        rows[name] = ROWS[name](arguments.quick) | context | {"wall_s": round(time.monotonic() - start)}
        if out:  # after every row, so that a later failure loses nothing
            stored[name] = rows[name]
            results.save({"rows": {key: stored[key] for key in ROWS if key in stored}}, str(out))
    results.write({"rows": rows}, None)
    return 0 if arguments.quick or all(row.get("met", True) for row in rows.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
