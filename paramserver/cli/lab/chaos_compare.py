"""Implements `paramserver chaos compare`, which runs several settings under the same faults and compares them.

Each run is the one that `paramserver chaos run` makes with one value of each flag, and with its round's seed.
"""

from __future__ import annotations

import json
import sys
import textwrap
from collections.abc import Callable, Generator, Mapping
from contextlib import closing
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any

from paramserver.cli import codes, flags, paths
from paramserver.cli.changes import Verb
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.jobs.rehearse import HANG_TIMEOUT, SCRIPT_FLAGS, SCRIPT_HELP
from paramserver.cli.lab import chaos
from paramserver.cli.lab.chaos_report import ASSUMPTIONS, assumptions_of
from paramserver.cli.text import escape, listing
from paramserver.common.listing import counted

if TYPE_CHECKING:
    from paramserver.lab.chaos.compare.cost import Assumptions
    from paramserver.lab.chaos.compare.settings import Comparison
    from paramserver.lab.chaos.result import ChaosResult
    from paramserver.lab.chaos.run import ChaosOptions

UNREPLICATED = "unreplicated"
Tell = Callable[[str], None]


def _several(flag: Flag) -> Flag:
    """Return a flag that accepts a list of the values of `flag`."""

    def convert(text: str) -> tuple[Any, ...]:
        assert flag.convert is not None
        found = tuple(flag.convert(one.strip()) for one in text.split(","))
        if len(set(found)) < len(found):
            raise ValueError("a value is listed twice")
        return found

    return flag._replace(convert=convert, metavar=f"{flag.metavar},...", repeats=True, section="settings to compare")


def _settings(values: flags.Values) -> dict[str, flags.Values]:
    """Return the flags of `chaos run` for each combination of the listed values, by a name for its directories."""
    lists = values.set_ones(flag.key for flag in chaos.SETTINGS)
    found = {}
    for combination in product(*lists.values()):
        chosen = dict(zip(lists, combination, strict=True))
        name = "-".join(f"{key.replace('_', '-')}-{value}" for key, value in chosen.items())
        found[name or "default"] = _with(values, chosen)
    return found


def _with(values: flags.Values, changes: Mapping[str, Any]) -> flags.Values:
    # `chaos run` has another default suite, so the command that repeats a run must name the suite.
    given = values.given if values["plan"] else values.given | {"suite"}
    changed = flags.Values({flag.key: values[flag.key] for flag in COMPARE.FLAGS} | dict(changes), given)
    changed.command = values.command
    return changed


def _check(values: flags.Values, problems: list[str]) -> None:
    found: list[str] = []
    for one in _settings(values).values():
        chaos.check(one, found)
    problems += dict.fromkeys(found)
    if values["seed"] + values["rounds"] > 2**31:
        problems.append(f"--seed {values['seed']}: each round adds 1 to it, so it must be lower")


def _runs(values: flags.Values, tell: Tell) -> Generator[tuple[Path, ChaosOptions]]:
    """Yield the directory and the options of each run, in order. Network namespaces exist until the last one."""
    from paramserver.lab.chaos.compare.rounds import alternating, unreplicated

    settings = _settings(values)
    first, rounds = next(iter(settings.values())), values["rounds"]
    plans = [chaos.options_of(one, "run", "", None).plan for one in settings.values()]
    network = chaos.network_of(values, plans[0])
    with chaos.hosts_for(network, max(plan.nodes for plan in plans), tell) as hosts:
        for number, name in alternating([*settings, UNREPLICATED], rounds):
            tell(f"round {number + 1} of {rounds}: {name}")
            directory = Path(values["out"], f"round-{number + 1:0{len(str(rounds))}}-{name}")
            own = _with(settings.get(name, first), {"seed": values["seed"] + number, "out": str(directory)})
            options = chaos.options_of(own, "run", network, hosts)
            yield directory, unreplicated(options) if name == UNREPLICATED else options


def _measure(values: flags.Values, tell: Tell, results: dict[str, ChaosResult]) -> None:
    """Add each run's result to `results`, and store it at once, so that an interruption loses only the current run."""
    from paramserver.lab.chaos.result import to_json
    from paramserver.lab.chaos.run import run_chaos

    with closing(_runs(values, tell)) as runs:
        for directory, options in runs:
            with paths.writing(directory):
                directory.mkdir()
            result = run_chaos(options, lambda text: tell(f"  {text}"))
            with paths.writing(file := directory / "chaos.json"):
                file.write_text(json.dumps(to_json(result)) + "\n", encoding="utf-8")
            results[str(file)] = result
            if result.incomplete:
                raise KeyboardInterrupt
            if result.problems:
                tell(f"  failed: {result.problems[0]}")
                chaos.print_failure(result)
                if not any(one.summary.faults for one in results.values()):
                    raise CommandError(f"the first run measured nothing: {result.problems[0]}", f"see {directory}")


def _compare(values: flags.Values) -> int:
    from paramserver.lab.chaos.compare.settings import grouped
    from paramserver.lab.chaos.report.write import PAGE, write_comparison
    from paramserver.processes.errors import ProcessError

    tell, out = chaos.begin(values, sys.stdout), Path(values["out"])
    results: dict[str, ChaosResult] = {}
    try:
        _measure(values, tell, results)
    except ProcessError as error:
        raise CommandError(error.cause, " | ".join(error.hint.splitlines())) from error
    finally:
        if any(one.summary.faults for one in results.values()):
            compared, assumed = grouped(results), assumptions_of(values)
            print("\n".join(lines(compared, assumed)), flush=True)
            with paths.writing(out):
                missing = write_comparison(compared, assumed, None, out)
            print(f"\n{escape(out / PAGE, None)}", flush=True)
            if missing:
                print(missing, file=sys.stderr)
    return codes.OK if all(one.passed for one in results.values()) else codes.CHECK_FAILED


def lines(compared: Comparison, assumed: Assumptions) -> list[str]:
    """Format the verdicts and the tables as plain text."""
    from paramserver.lab.chaos import overview
    from paramserver.lab.chaos.compare import tables

    runs = [(one.name, run) for one in compared.all for run in one.runs.values() if run.faults or run.problems]
    passed = sum(run.verdict == "passed" for _, run in runs)
    out = ["", f"{passed} of {counted(len(runs), 'run')} passed."]
    out += [
        escape(f"{name}, seed {run.seed}: {run.verdict}: {overview.cause(run)}", None)
        for name, run in runs
        if run.verdict != "passed"
    ]
    shown = (
        tables.stalls(compared),
        tables.steps(compared),
        tables.differences(compared),
        tables.costs(compared, assumed),
    )
    for table in (one for one in shown if one.rows):
        indent, blank = "  " * any(len(row) == 1 for row in table.rows), [""] * (len(table.head) - 1)
        rows = [[indent + name, *cells] if cells else [name, *blank] for name, *cells in table.rows]
        out += ["", table.title, *listing(table.head, [[escape(cell, None) for cell in row] for row in rows])]
        out += textwrap.wrap(escape(" ".join(table.notes), None), 80)
    return out


EXAMPLE = "paramserver chaos compare --replicas 3,5 --out results -n 2 -- python train.py"
COMPARE = Verb(
    "Run each combination of the listed settings under the same faults, in several rounds with alternating order. "
    "Report the stalls with confidence intervals, the differences, and the training time that failures cost with "
    "replication and with checkpoints. A training script after -- replaces the built-in workloads.",
    "examples:\n  paramserver chaos compare --protocol raft,paxos --replicas 3,5 --out results\n"
    f"  paramserver chaos compare --election-timeout-ms 300,1000 --kinds pause_leader --out timeouts\n  {EXAMPLE}\n\n"
    "Exits with 1 if a run fails a check of `chaos run`.\n" + SCRIPT_HELP + chaos.KINDS_HELP,
    (
        Flag("--out", "directory for comparison.html, samples.csv, the SVG charts and each run's result", flags.path,
             None, "DIR", required=True),
        Flag("--rounds", "runs of each setting; confidence intervals need 6", flags.integer(1, 1000), 10, "N"),
        *map(_several, chaos.SETTINGS),
        Flag("--suite", "a built-in plan, as for chaos run", flags.choice(*chaos.SUITE_NAMES), "failures", "NAME"),
        chaos.PLAN, chaos.KINDS, chaos.REPETITIONS, chaos.SEED._replace(help="the first round's random seed"),
        *ASSUMPTIONS, *chaos.SIZES, chaos.NETWORK, chaos.KEEP, HANG_TIMEOUT, *SCRIPT_FLAGS, chaos.STRICT,
    ),
    "chaos compare",
    _compare,
    _check,
    COMMAND=EXAMPLE,
)  # fmt: skip
