"""Measures how many seeds the simulator needs to detect each mutation.

Run `python -m tests.mutations.seeds [NAME ...] [--seeds 60]`. It uses the same seeds as `paramserver sim run --seeds
0:N`. For each mutation, it prints the first failing seed and its failure message.
"""

from __future__ import annotations

import argparse
import multiprocessing
import sys
import time
from collections.abc import Sequence

import pytest

from paramserver.lab.simulation.campaign import KINDS, run_one
from tests.mutations import catalogue

SECONDS_MAX = 300.0


def first_failing(name: str, seeds: int, kind: str, seconds: float = SECONDS_MAX) -> str:
    """Return the first failing seed with its failure, or a summary if no seed fails."""
    began = time.monotonic()
    patch = pytest.MonkeyPatch()
    catalogue.find(name).install(patch)
    try:
        for seed in range(seeds):
            if time.monotonic() - began > seconds:
                return f"none within {seed} seeds"
            try:
                report = run_one(seed, kind=kind)
            except Exception as error:  # A crash of the simulator also counts as detection.
                return f"seed {seed}: {type(error).__name__}: {error}"[:160]
            if not report.ok:
                return f"seed {seed}: {report.failure.splitlines()[0]}"[:160]
        return f"none within {seeds} seeds"
    finally:
        patch.undo()


def main(args: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutations.seeds", description="simulate each mutation")
    parser.add_argument("names", nargs="*", metavar="NAME", help="mutations to run (default: all)")
    parser.add_argument("--seeds", type=int, default=60, help="maximum number of seeds to try (default: 60)")
    parser.add_argument("--kind", choices=["", *KINDS], default="", help="simulation kind (default: chosen by seed)")
    parser.add_argument("--jobs", type=int, default=1, help="number of parallel jobs (default: 1)")
    options = parser.parse_args(args)
    names = options.names or [mutation.name for mutation in catalogue.load_all()]
    # Use a new process per mutation, so that one mutation cannot affect the next.
    with multiprocessing.get_context("spawn").Pool(options.jobs, maxtasksperchild=1) as pool:
        running = [pool.apply_async(first_failing, (name, options.seeds, options.kind)) for name in names]
        for name, found in zip(names, running, strict=True):
            print(f"{name:<40} {found.get()}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
