"""Measure DiLoCo: loss, traffic, process groups, and what faults cost.

    python -m benchmarks.diloco --out diloco.json
    python -m benchmarks.diloco --parts kill,thin --out diloco.json     # keeps the other parts

loss              four workers train a next-character model, exchanging every step or in rounds; and one worker alone
kill              a leader is killed in each round
elastic           workers are killed, join and leave; a run is replayed from its list of rounds
thin              `paramserver.torch.DiLoCo` on links of 10 Mbit/s
groups            DDP and FSDP2 groups compared with single workers: weights and bytes
batchnorm         a ResNet's accuracy in the worker that trained it, in the saved file and in a new worker
drills            workers and a leader are killed or stopped
torchft           the same drills for torchft's DiLoCo, with timeouts equal to paramserver's
torchft_defaults  the same drills with torchft's defaults

The parts from `thin` on need `make install-torchft`. Three servers with fsync run on loopback and share the cores with
the workers. All parts take about 25 minutes on two idle cores. `--quick` only checks that they work.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Callable, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

from benchmarks.common import machine, results
from benchmarks.diloco import environment, report
from benchmarks.diloco.size import QUICK, Size

PARTS = {
    "loss": ("learning", "run"),
    "kill": ("leaders", "run"),
    "elastic": ("elastic", "run"),
    "thin": ("thin", "run"),
    "groups": ("groups", "run"),
    "batchnorm": ("batchnorm", "run"),
    "drills": ("drills", "ours"),
    "torchft": ("drills", "torchft_equal"),
    "torchft_defaults": ("drills", "torchft_defaults"),
}
WITHOUT_TORCH = {"loss", "kill", "elastic"}


def parse_parts(text: str) -> list[str]:
    parts = text.split(",")
    unknown = [part for part in parts if part not in PARTS]
    if unknown:
        raise argparse.ArgumentTypeError(f"unknown parts {unknown}; choose from {', '.join(PARTS)}")
    return parts


def stored(path: str | None, quick: bool) -> dict[str, Any]:
    """Return the parts that the file already holds. Exits if this would mix a quick run with a full run."""
    if path is None or not Path(path).exists():
        return {}
    result = json.loads(Path(path).read_text())
    if result["quick"] != quick:
        raise SystemExit(f"--out {path}: it holds a {'--quick' if result['quick'] else 'full'} run; name another file")
    return dict(result["parts"])


def measure_part(part: str, size: Size) -> dict[str, Any]:
    module, function = PARTS[part]
    run: Callable[[Size], dict[str, Any]] = getattr(import_module(f"benchmarks.diloco.{module}"), function)
    began = time.monotonic()
    result = run(size)
    wall_s = round(time.monotonic() - began, 1)
    print(f"{part}: {wall_s} s", file=sys.stderr, flush=True)
    header = {"command": machine.command("diloco"), "machine": machine.machine(), "versions": machine.versions()}
    return {**header, "wall_s": wall_s, **result}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", default=list(PARTS), type=parse_parts, metavar="PART,...", help=", ".join(PARTS))
    parser.add_argument("--quick", action="store_true", help="only check that the parts work")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too; results of other parts are kept")
    options = parser.parse_args(arguments)
    parts = stored(options.out, options.quick)
    if {*options.parts} - WITHOUT_TORCH:
        environment.check()  # Fail now, before any part has run.
    for part in options.parts:
        parts[part] = measure_part(part, QUICK if options.quick else Size())
        # Write after each part, so that a later failure loses nothing.
        results.write(report.result(parts, options.quick), options.out)


if __name__ == "__main__":
    main()
