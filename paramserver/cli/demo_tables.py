"""`paramserver demo --tables`: runs `paramserver.lab.demos.tables`, and shows it."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

from paramserver.cli import codes, flags, paths
from paramserver.cli.codes import CommandError
from paramserver.cli.protocol import server_flags
from paramserver.cli.show import Facts, Screen, box, screen

if TYPE_CHECKING:
    from paramserver.lab.demos.tables import TablesOutcome

OTHER_FLAGS = ("rounds", "mode", "staleness", "model", "margin", "codec", "transport")


def run(values: flags.Values, problems: list[str]) -> int:
    from paramserver.lab.demos.tables import ACCURACY_MIN, TablesOptions, run_tables_demo
    from paramserver.processes.errors import ProcessError

    problems += [f"--{one} cannot be used with --tables" for one in OTHER_FLAGS if one in values.given]
    folder = Path(values["folder"]) if values["folder"] else None
    if folder is not None:
        problems += paths.not_empty(folder, "--folder")
    flags.raise_problems(problems, "demo")
    if folder is not None:
        paths.made(folder, f"--folder {folder}")
    options = TablesOptions(
        steps=values["steps"],
        seed=values["seed"],
        accuracy_min=values["accuracy_min"] if "accuracy_min" in values.given else ACCURACY_MIN,
        timeout_s=values["timeout"],
        folder=folder,
        server_flags=server_flags(values),
    )
    stream = sys.stderr if values["json"] else sys.stdout
    with screen(stream, plain=values["plain"]) as shown:
        try:
            outcome = run_tables_demo(options, _Reporter(shown, options.steps))
        except ProcessError as error:
            raise CommandError(error.cause, " | ".join(error.hint.splitlines())) from error
    return tell(outcome, stream, plain=values["plain"], as_json=values["json"])


def tell(outcome: TablesOutcome, stream: TextIO, *, plain: bool, as_json: bool) -> int:
    """Print the verdict. Returns the exit code."""
    table, passed = outcome.table, not outcome.problems
    rows = [
        ("accuracy", f"{outcome.accuracy:.2%} on held-out clicks ({outcome.baseline:.2%} without a model)"),
        ("table", f"{table.rows:,} rows; {table.admitted:,} admitted, {table.evicted:,} evicted"),
        *((f"{one.what} {one.number} killed", f"training stalled for {one.stall_ms:,.0f} ms") for one in outcome.kills),
        ("bit-identical", f"{'yes' if outcome.bit_identical else 'no'}, rows and weights of both runs on all servers"),
        *(("problem", problem) for problem in outcome.problems),
    ]
    if not passed:
        rows.append(("logs and data", str(outcome.folder)))
    title = "Nothing was lost: the table is the same with and without failures." if passed else "The demo failed."
    box(title, rows, stream, plain=plain, good=passed)
    if as_json:
        print(json.dumps({key: value for key, value in asdict(outcome).items() if key != "folder"}), flush=True)
    return codes.OK if passed else codes.CHECK_FAILED


class _Reporter:
    def __init__(self, shown: Screen, steps: int) -> None:
        self._shown, self._steps = shown, steps

    def progress(self, run: str, step: int, loss: float, steps_per_s: float) -> None:
        self._shown.update(Facts(run, step, self._steps, loss, steps_per_s=steps_per_s))

    def event(self, text: str) -> None:
        self._shown.event(text, strong="kill" in text or text.startswith("run"))
