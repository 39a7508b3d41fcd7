"""Many ranks, large models and clusters that resize, on real processes.

    python -m benchmarks.scale --out scale.json

Each module of this package that does not start with an underscore is one part. Its `measure(quick)` returns the part's
figures, and its docstring describes the method.
"""

from __future__ import annotations

import argparse
import importlib
import json
import pkgutil
import time
from pathlib import Path
from typing import Any

from benchmarks.common import machine, results

PARTS = tuple(one.name for one in pkgutil.iter_modules([str(Path(__file__).parent)]) if not one.name.startswith("_"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, help="run these parts, and keep the others in --out")
    parser.add_argument("--quick", action="store_true", help="use small sizes, to check that the parts run")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    kept = options.only and options.out and Path(options.out).exists()
    result: dict[str, Any] = json.loads(Path(options.out).read_text()) if kept else {}
    result |= {"benchmark": "scale", "command": "python -m benchmarks.scale"}
    result |= {"machine": machine.machine(), "versions": machine.versions()}
    for part in options.only or PARTS:
        began_s = time.monotonic()
        figures = importlib.import_module(f"benchmarks.scale.{part}").measure(options.quick)
        result[part] = {**figures, "quick": options.quick, "wall_s": round(time.monotonic() - began_s)}
        if options.out:  # An interrupted run leaves the parts that it finished.
            results.save(result, options.out)
    results.write(result, options.out)


if __name__ == "__main__":
    main()
