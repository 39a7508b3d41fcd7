"""Measures the throughput of a replicated cluster when every step pushes a gradient and pulls the new weights.

    python -m benchmarks.push_pull --model-mb 64 --workers 2,4 --peers floor,torch-rpc,gloo,redis,ray --out FILE

benchmarks/README.md describes the method. The suite `figures` compares paramserver with other systems, `tls`
measures the cost of encryption, and `stalls` measures event loop lag and failovers under full load. `--quick` only
checks that a suite works. The result names any peer that is not installed. To install all of them, run:

    make install-peers
    apt-get install --no-install-recommends redis-server
"""

from __future__ import annotations

import argparse
import math
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

from benchmarks.common import machine, results
from benchmarks.push_pull import disk, report
from benchmarks.push_pull.comparing import Found
from benchmarks.push_pull.peers.known import PEERS
from benchmarks.push_pull.profiling import profiled
from benchmarks.push_pull.suites import figures, stalls, tls
from benchmarks.push_pull.trees import MALLOC
from benchmarks.push_pull.turns import SETTLE_S, WARM_UP_MB, Effort
from paramserver.numerics import kernels

SUITES: dict[str, Callable[[argparse.Namespace, Effort], Found]] = {
    "figures": figures.run,
    "stalls": stalls.run,
    "tls": tls.run,
    "profile": profiled,
}
CODECS = ("fp32", "bf16", "fp16")
QUICK = {"rounds": 1, "steps": 2, "seconds": 0.2, "warm_up_mb": 8, "settle_s": 0.1}


def run(options: argparse.Namespace) -> dict[str, Any]:
    began_s = time.monotonic()
    effort = Effort(
        rounds=options.rounds,
        seconds=options.seconds,
        warm_up_mb=options.warm_up_mb,
        settle_s=options.settle_s,
        steps_min=1 + math.ceil(options.steps / options.rounds),
    )
    disk_mb_per_s = disk.mb_per_s(disk.BATCH_BYTES if options.quick else disk.LOG_BYTES)
    result = SUITES[options.suite](options, effort)
    return {
        "benchmark": "push_pull",
        "suite": options.suite,
        "command": machine.command("push_pull"),
        "machine": machine.machine(),
        "versions": {**machine.versions(), **result.peers},
        "malloc": MALLOC,
        "kernels": kernels.in_use(),
        "disk_mb_per_s": disk_mb_per_s,
        "quick": options.quick,
        "rounds": options.rounds,
        "seconds_a_turn": options.seconds,
        "rows": result.rows,
        "ratios": result.ratios,
        "missing": result.missing,
        "wall_s": round(time.monotonic() - began_s, 1),
    }


def parsed(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--suite", default="figures", choices=list(SUITES))
    parser.add_argument(
        "--model-mb", type=numbers(1, 1 << 16), metavar="MB,...", help="model size for figures [64], stalls, tls"
    )
    parser.add_argument("--workers", type=numbers(1, 64), metavar="N,...", help="for figures [1,2,4] and tls [2]")
    parser.add_argument(
        "--codec", type=names(CODECS), metavar="CODEC,...", help="for figures [fp32]: " + ",".join(CODECS)
    )
    parser.add_argument(
        "--optimizer", type=names(("sgd", "adamw")), metavar="NAME,...", help="for figures: sgd or adamw [sgd]"
    )
    parser.add_argument("--log-codec", default="fp32", choices=CODECS, help="for figures: codec of logged sums [fp32]")
    parser.add_argument(
        "--replicas", default=3, type=int, choices=(1, 3), help="replicas per group, one per server [3]"
    )
    parser.add_argument(
        "--transport", default="auto", choices=("auto", "grpc"), help="for gradients and weights [auto: lanes]"
    )
    parser.add_argument("--peers", default=[], type=names(list(PEERS)), metavar="PEER,...", help=",".join(PEERS))
    parser.add_argument(
        "--against-one", default=True, action=argparse.BooleanOptionalAction, help="also measure with one replica [yes]"
    )
    parser.add_argument("--kills", type=int, metavar="N", help="for stalls: leaders killed under load [50]")
    parser.add_argument("--rounds", default=5, type=int, help="turns of each system [5]")
    parser.add_argument("--seconds", default=3.0, type=float, help="approximate duration of a turn [3]")
    parser.add_argument("--steps", default=30, type=int, help="fewest timed steps of each system [30]")
    parser.add_argument("--warm-up-mb", default=WARM_UP_MB, type=int, help="MB that each rank pushes to warm up [1280]")
    parser.add_argument("--settle-s", default=SETTLE_S, type=float, help="longest wait for a system to be idle [0.6]")
    parser.add_argument("--profile", metavar="DIR", help="directory for the py-spy stacks of the suite `profile`")
    parser.add_argument("--quick", action="store_true", help="only check that the suite works")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args(arguments)
    if options.profile:
        options.suite = "profile"
    elif options.suite == "profile":
        parser.error("the suite profile needs --profile DIR")
    if options.quick:
        vars(options).update(QUICK)
        if options.suite == "figures" and options.model_mb is None:
            options.model_mb, options.workers = [1], options.workers or [1, 2]
    return options


def numbers(low: int, high: int) -> Callable[[str], list[int]]:
    """Return an argparse type for comma-separated integers from `low` to `high`."""

    def read(text: str) -> list[int]:
        result = [int(item) for item in text.split(",")]
        invalid = [one for one in result if not low <= one <= high]
        if invalid:
            raise argparse.ArgumentTypeError(f"{invalid[0]}: expected {low} to {high}")
        return result

    return read


def names(known: Sequence[str]) -> Callable[[str], list[str]]:
    """Return an argparse type for a comma-separated subset of `known`."""

    def read(text: str) -> list[str]:
        result = [item for item in text.split(",") if item]
        invalid = [one for one in result if one not in known]
        if invalid:
            raise argparse.ArgumentTypeError(f"{invalid[0]!r}: expected some of {', '.join(known)}")
        return result

    return read


def main() -> None:
    options = parsed()
    result = run(options)
    results.write(result, options.out)
    if options.suite == "figures":
        print(report.table(result), file=sys.stderr)


if __name__ == "__main__":
    main()
