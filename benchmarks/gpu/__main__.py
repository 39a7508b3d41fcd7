"""Measure transfers between GPU and host memory, and check that results are bit-identical to NumPy.

    python -m benchmarks.gpu --out benchmarks/results/gpu.json

The run first compares the kernels and copies on this device with NumPy, and exits with 1 if they differ. It then uses
device events to time gathering tensors into one flat buffer, the codecs, and copies to and from page-locked memory
(compared with one large copy in the same run). It also measures how much of the transfer to the host overlaps with the
backward pass, and trains the CNN on three local servers.

Needs CuPy and a CUDA device; docs/guide/gpus.md names the extra to install.

With `--stand-in`, the run only checks that the code works, and all times in its result are null. The software device
implies it: make softgpu ARGS="python -m benchmarks.gpu --quick"
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from typing import Any

from benchmarks.common import machine, results
from benchmarks.gpu import checks, rates, training
from benchmarks.gpu.report import blanked, judged
from paramserver.errors import InvalidArgument
from paramserver.worker import device as devices

PARTS = ("checks", "gather", "codecs", "copies", "overlap", "training")


def parsed(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.gpu", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--parts", default=",".join(PARTS), help=f"a subset of {','.join(PARTS)}")
    parser.add_argument("--quick", action="store_true", help="small sizes and few repetitions")
    parser.add_argument("--stand-in", action="store_true", help="report no times; the software device implies it")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args(arguments)
    options.parts = options.parts.split(",")
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"--parts: {', '.join(sorted(unknown))}: expected some of {', '.join(PARTS)}")
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    options = parsed(arguments)
    try:
        result = run(devices.get("cupy"), options)
    except InvalidArgument as error:
        print(f"benchmarks.gpu: {error}; `make softgpu` shows that the code runs", file=sys.stderr)
        return 2
    results.write(result, options.out)
    return 0 if all(one["equal"] for one in result.get("checks", ())) else 1


def run(device: devices.Device, options: argparse.Namespace, servers: training.Servers = training.servers) -> Any:
    measured = not (options.stand_in or device.description.startswith("Software device"))
    result: dict[str, Any] = {
        "benchmark": "gpu",
        "command": machine.command("gpu"),
        "machine": machine.machine(),
        "versions": machine.versions(),
        "device": rates.describe_device(device),
        "measured": measured,
    }
    if not measured:
        result["note"] = "nothing was measured"
    if "checks" in options.parts:
        result["checks"] = checks.all_of(device)
    if any(part in options.parts for part in ("gather", "codecs", "copies", "overlap")):
        bench = rates.Rates(device, quick=options.quick)
        for part in ("gather", "codecs", "copies", "overlap"):
            if part in options.parts:
                result[part] = getattr(bench, part)()
    if "training" in options.parts:
        result["training"] = training.rows(device, servers, quick=options.quick)
    if not measured:
        result = blanked(result)
    result["targets"] = judged(result)
    return result


if __name__ == "__main__":
    sys.exit(main())
