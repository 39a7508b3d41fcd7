"""Implements `paramserver chaos report`, which converts the JSON results of chaos runs into one HTML page.

This module handles the files and their errors. `paramserver.lab.chaos` parses the result and renders the page.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from paramserver.cli import codes, flags, paths
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag

if TYPE_CHECKING:
    from paramserver.lab.chaos.compare.cost import Assumptions
    from paramserver.lab.chaos.result import ChaosResult

DESCRIPTION = (
    "Render the result of `paramserver chaos run` as one HTML file, with tables and charts of throughput and stalls. "
    "Several results, or one with --out or an assumption about failures, give the report of `paramserver chaos "
    "compare`. The charts need matplotlib: pip install 'paramserver[lab]'."
)
EPILOG = (
    "examples:\n  paramserver chaos report results/chaos.json --html report.html\n"
    "  paramserver chaos report raft/chaos.json paxos/chaos.json --html both.html\n"
    "  paramserver chaos report results/*/chaos.json --failures-per-day 8 --out results\n"
)
ASSUMPTIONS = (
    Flag("--failures-per-day", "for the cost of failures: their rate on all the job's machines together",
         flags.number(0.0001, 100_000), 1.0, "N"),
    Flag("--checkpoint-s", "for the cost of failures: how long a checkpoint would block training",
         flags.number(0.001, 86_400), 5.0, "SECONDS"),
    Flag("--restart-s", "for the cost of failures: how long a job or a worker would need to restart",
         flags.number(0, 86_400), 60.0, "SECONDS"),
)  # fmt: skip
FLAGS = (
    Flag("RESULT", "the JSON file of each run", flags.path, required=True, repeats=True),
    Flag("--html", "the HTML file to write", flags.path, metavar="FILE"),
    Flag("--out", "directory for comparison.html, samples.csv and the SVG charts", flags.path, metavar="DIR"),
    *ASSUMPTIONS,
)


def _sources(joined: str) -> list[Path]:
    """Split the arguments, which the parser joins with commas. An existing path keeps its own commas."""
    found, parts = [], joined.split(",")
    while parts:
        names = [flags.path(",".join(parts[: at + 1]) or ".") for at in range(len(parts))]
        last = max((at for at, name in enumerate(names) if os.path.exists(name)), default=0)
        found.append(Path(names[last]))
        del parts[: last + 1]
    return found


def _read(source: Path) -> ChaosResult:
    from paramserver.common.textfiles import TextFileError, read_text
    from paramserver.lab.chaos.result import ResultError, from_json

    try:
        return from_json(json.loads(read_text(source)))
    except TextFileError as error:
        raise CommandError(f"{source}: {error}", "pass the chaos.json of a run", code=codes.USAGE) from None
    except (ResultError, ValueError, RecursionError) as error:
        hint = "pass a chaos.json written by this version's `paramserver chaos run --out DIR`"
        raise CommandError(f"{source}: not a result of a chaos run: {error}", hint, code=codes.USAGE) from None


def assumptions_of(values: flags.Values) -> Assumptions:
    from paramserver.lab.chaos.compare.cost import Assumptions

    return Assumptions(**{flag.key: values[flag.key] for flag in ASSUMPTIONS})


def run(values: flags.Values, problems: list[str]) -> int:
    if not (values["html"] or values["out"]):
        problems.append("--html is missing: the HTML file to write; or pass --out")
    flags.raise_problems(problems, "chaos report")
    from paramserver.lab.chaos.compare.settings import grouped
    from paramserver.lab.chaos.report.write import PAGE, write, write_comparison

    results = {str(source): _read(source) for source in _sources(values["RESULT"])}
    html = Path(values["html"]) if values["html"] else None
    out = paths.made(Path(values["out"]), f"--out {values['out']}") if values["out"] else None
    target = html or Path(values["out"], PAGE)
    with paths.writing(target):
        if target.exists() and any(map(target.samefile, results)):
            raise CommandError(f"{target}: would overwrite the input file", "choose another file", code=codes.USAGE)
        if len(results) > 1 or values.given - {"RESULT", "html"}:
            missing = write_comparison(grouped(results), assumptions_of(values), html, out)
        else:
            missing = write(next(iter(results.values())), target)
    if missing:
        print(missing, file=sys.stderr)
    print(target)
    return codes.OK
