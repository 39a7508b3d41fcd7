"""Checks that `paramserver chaos run` detects known bugs in real servers.

Run `python -m tests.mutations.servers [NAME...]` or `make chaos-mutants`. Each case names a mutation, a fault that
exposes it, and the counter that must report it. The command prints one line per case and a final `N caught, M missed`,
and exits with 1 if a case was missed.

`startup/sitecustomize.py` installs the bug in each server, so the product needs no test hook.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from paramserver.lab.chaos import nemesis
from paramserver.lab.chaos.plan import Entry, FaultPlan
from paramserver.lab.chaos.result import ChaosResult
from paramserver.lab.chaos.run import ChaosOptions, run_chaos
from paramserver.processes import patience

ROOT = Path(__file__).resolve().parents[2]
MUTATION = "PARAMSERVER_TEST_MUTATION"
SETTLE_S = 3.0
"""A mutated cluster does not recover, so the wait for recovery is short."""
LEAST = 0.2
"""Overrides `patience.LEAST`. A hang is expected here, and detecting it on a busy machine would take minutes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Broken:
    """A mutation and the fault that exposes it.

    The bug is caught if the summary field named by `counts` is nonzero, or if a server exits with a message that
    contains `ends`. `seed` determines the fault's target and parameters.
    """

    name: str
    mutation: str
    kind: str
    seed: int
    counts: str
    ends: str = ""


BROKEN = (
    Broken(
        name="acknowledges before commit", mutation="leader_commits_alone", kind="partition_leader", seed=1,
        counts="lost", ends="which is committed",
    ),
    Broken(
        name="skips deduplication", mutation="steps_not_told_apart", kind="partition_one_way", seed=2,
        counts="duplicated",
    ),
    Broken(
        name="answers linearizable reads without confirming its leadership", mutation="reads_of_unconfirmed_state",
        kind="partition_leader", seed=1, counts="stale_reads",
    ),
)  # fmt: skip


def run(broken: Broken, *, mutated: bool = True) -> ChaosResult:
    """Run the case. With `mutated=False`, the servers have no bug and the run must find no problem."""
    plan = FaultPlan(
        name=broken.mutation.replace("_", "-"),
        margin=2,
        rest_s=(0.2, 0.3),
        baseline_s=0.2,
        hang_s=4.0,
        digits_ranks=1,
        digits_pace_ms=200.0,
        counting_pace_ms=10.0,
        node_reads_pace_ms=30.0,
        faults=(Entry(kind=broken.kind, ranges={"hold_s": (1.5, 1.5)}),),
    )
    environment = {"PYTHONPATH": str(ROOT)}
    if mutated:
        environment = {"PYTHONPATH": f"{ROOT}/tests/mutations/startup:{ROOT}", MUTATION: broken.mutation}
    directory = Path(tempfile.mkdtemp(prefix="paramserver-broken-"))
    settle_s, nemesis.SETTLE_S = nemesis.SETTLE_S, SETTLE_S if mutated else nemesis.SETTLE_S
    least, patience.LEAST = patience.LEAST, LEAST if mutated else patience.LEAST
    try:
        command = f"python -m tests.mutations.servers {broken.mutation}"
        options = ChaosOptions(
            plan=plan, seed=broken.seed, command=command, replay=command, folder=directory, environment=environment
        )
        return run_chaos(options, lambda _: None)
    finally:
        nemesis.SETTLE_S, patience.LEAST = settle_s, least
        shutil.rmtree(directory, ignore_errors=True)


def found(broken: Broken, result: ChaosResult) -> str:
    """Return the run's evidence of the bug, or an empty string if there is none."""
    if count := getattr(result.summary, broken.counts):
        return f"{broken.counts} {count}"
    hit = [problem for problem in result.problems if broken.ends and broken.ends in problem]
    return hit[0] if hit else ""


def main(args: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.mutations.servers", description="run mutations on real servers"
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="mutations to run (default: all)")
    options = parser.parse_args(args)
    unknown = set(options.names) - {mutant.mutation for mutant in BROKEN}
    if unknown:
        parser.error(f"no {', '.join(sorted(unknown))}; there are: {', '.join(mutant.mutation for mutant in BROKEN)}")
    missed = 0
    chosen = [mutant for mutant in BROKEN if not options.names or mutant.mutation in options.names]
    for mutant in chosen:
        began_s = time.monotonic()
        result = run(mutant)
        hit = found(mutant, result)
        missed += not hit
        seconds = time.monotonic() - began_s
        print(
            f"{'caught' if hit else 'MISSED'}  {mutant.mutation:<28} {mutant.name}; "
            f"{mutant.kind}: {hit} ({seconds:.1f} s)"
        )
        if not hit:
            print(*result.problems, sep="\n")
        sys.stdout.flush()
    print(f"{len(chosen) - missed} caught, {missed} missed")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
