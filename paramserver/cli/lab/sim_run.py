"""Implements `paramserver sim run`, which runs the deterministic simulator on a range of seeds.

The last line of standard output is always one JSON object, even if seeds fail or the user interrupts the run. Progress
goes to standard error.
"""

from __future__ import annotations

import json
import sys
import time
from typing import TYPE_CHECKING

from paramserver.cli import blas, codes, flags
from paramserver.cli.flags import Flag
from paramserver.cli.protocol import PROTOCOL
from paramserver.cli.text import escape

if TYPE_CHECKING:
    from paramserver.consensus.simulation.report import Report
    from paramserver.lab.simulation.campaign import Totals

SEED_MAX = 2**63
SEEDS_MAX = 10_000_000
NODES_MAX = 9
JOBS_MAX = 256
PROGRESS_S = 5.0
FAILURES_SHOWN = 3
"""The number of failing seeds that are shrunk (reduced to a smaller failing case) and printed in full."""
KINDS = (
    "all",
    "ledger",
    "churn",
    "training",
    "system",
    "reshaped",
    "keeping",
    "elastic",
    "rounds",
    "recipe",
    "locks",
    "counting",
    "tables",
    "impaired",
    "unattended",
    "stories",
    "online",
)


def seed_range(text: str) -> range:
    """Parse `A:B`, a range that includes A and excludes B."""
    first, colon, below = text.partition(":")
    whole = first.isascii() and first.isdigit() and below.isascii() and below.isdigit()
    if not colon or not whole or len(text) > 40 or int(below) > SEED_MAX:
        raise ValueError("expected A:B with integers 0 <= A < B, such as 0:200 for seeds 0 to 199")
    if int(first) >= int(below):
        raise ValueError("the range is empty; A:B includes A and excludes B")
    if int(below) - int(first) > SEEDS_MAX:
        raise ValueError(f"at most {SEEDS_MAX} seeds at a time")
    return range(int(first), int(below))


DESCRIPTION = "Simulate one cluster per seed under random faults, and check its invariants."
EPILOG = (
    "Of every sixteen seeds, two train a model, one runs the entire system, one also moves replicas, and one saves, "
    "loads and deletes the model. Eleven run clients of a ledger, a register and a counter, five of them during "
    "membership changes. With --kind impaired, a job trains beside one slow, full or disconnected server. With "
    "--kind unattended, servers join, fail and are replaced, and the cluster's backups and rescues are restored. "
    "With --kind stories, two clusters share eight addresses, and suffer random accidents with names, clocks and disks."
    " With --kind online, workers count a stream and readers look at it, through faults, backups and changes."
    "\n\nexample:\n  paramserver sim run --seeds 0:200 --json\n"
)
FLAGS = (
    Flag("--seeds", "seeds to run, from A up to but excluding B", seed_range, metavar="A:B", required=True),
    Flag("--nodes", "number of nodes [chosen by the seed]", flags.integer(1, NODES_MAX)),
    Flag("--kind", "what to simulate: " + ", ".join(KINDS), flags.choice(*KINDS), "all"),
    PROTOCOL,
    Flag("--jobs", "number of parallel processes", flags.integer(1, JOBS_MAX), 1),
    Flag("--no-shrink", "do not shrink failing cases"),
    Flag("--json", "print only one JSON object to standard output"),
)


def run(values: flags.Values, problems: list[str]) -> int:
    flags.raise_problems(problems, "sim run")
    blas.one_thread()
    from paramserver.lab.simulation import campaign

    kind = "" if values["kind"] == "all" else values["kind"]
    progress = SweepProgress(len(values["seeds"]))
    totals, wall_s, interrupted = campaign.campaign(
        values["seeds"],
        kind=kind,
        nodes=values["nodes"],
        jobs=values["jobs"],
        protocol=values["protocol"],
        progress=progress.show,
    )
    progress.end(totals, interrupted)
    if not interrupted and not values["no_shrink"]:
        interrupted = _explain(totals, kind, values["nodes"], values["protocol"])
    if not values["json"]:
        _show(totals, wall_s, values)
    print(json.dumps(totals.as_json(wall_s)))
    if totals.failed or totals.unreached():
        return codes.CHECK_FAILED
    return codes.INTERRUPTED if interrupted else codes.OK


class SweepProgress:
    """Prints a line to standard error every `PROGRESS_S` seconds, and one for each failing seed."""

    def __init__(self, seeds: int) -> None:
        self._seeds = seeds
        self._said_s = self._began_s = time.monotonic()

    def show(self, totals: Totals, report: Report) -> None:
        now_s = time.monotonic()
        if not report.ok:
            _say(f"seed {report.seed}: {escape(report.failure.splitlines()[0], 400)}")
        if now_s - self._said_s >= PROGRESS_S:
            self._said_s = now_s
            rate = totals.seeds / max(now_s - self._began_s, 0.001)
            left_s = (self._seeds - totals.seeds) / max(rate, 0.001)
            failed = f", {len(totals.failed)} failed" if totals.failed else ""
            _say(f"{totals.seeds} of {self._seeds} seeds, {rate:.1f} per second, {left_s:.0f} s left{failed}")

    def end(self, totals: Totals, interrupted: bool) -> None:
        if interrupted:
            _say(f"interrupted after {totals.seeds} of {self._seeds} seeds")


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def _explain(totals: Totals, kind: str, nodes: int | None, protocol: str) -> bool:
    """Shrink and print the first failing seeds. Return True if the user interrupted this."""
    from paramserver.lab.simulation import campaign

    try:
        for report in sorted(totals.failed, key=lambda failed: failed.seed)[:FAILURES_SHOWN]:
            _say(f"seed {report.seed}: searching for a smaller case with the same failure")
            shrunk = campaign.shrink_one(report.seed, report, kind=kind, nodes=nodes, protocol=protocol)
            case = campaign.describe(shrunk.case, shrunk.report, kind=kind)
            _say(f"{shrunk.report.text()}\n\nafter {shrunk.runs} runs, shrunk to:\n{case}")
    except KeyboardInterrupt:
        return True
    return False


def _show(totals: Totals, wall_s: float, values: flags.Values) -> None:
    seconds = totals.simulated_ms / 1000
    print(
        f"{totals.seeds} seeds in {wall_s:.1f} s: {totals.events} events, {totals.operations_checked} responses checked"
    )
    print(f"{seconds / 60:.1f} simulated minutes, {seconds / max(wall_s, 0.001):.1f} times real time")
    for name, count in sorted(totals.faults.items()):
        print(f"  {count:8}  {name}")
    for name, count in totals.reached().items():
        print(f"  {count:8}  reached: {name}")
    for name, count in totals.waived().items():
        print(f"  {count:8}  waived: {name}")
    if totals.reached() and not totals.waived():
        print("no check was waived")
    if unreached := totals.unreached():
        print(f"failed: no seed reached these states: {', '.join(unreached)}")
    if failed := sorted(report.seed for report in totals.failed):
        print(f"{len(failed)} of {totals.seeds} seeds failed: " + ", ".join(f"seed {seed}" for seed in failed))
        print(f"to reproduce the first failure, run: {_replay_command(failed[0], values)}")
    else:
        print(f"{totals.seeds} of {len(values['seeds'])} seeds passed")


def _replay_command(seed: int, values: flags.Values) -> str:
    """Return the command that repeats a seed. With other values for these flags, it would simulate something else."""
    given = (f"--{name} {values[name]}" for name in ("kind", "protocol", "nodes") if values[name] is not None)
    return " ".join(("paramserver sim replay", str(seed), *given))
