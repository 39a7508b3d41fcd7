"""Implements `paramserver demo`, which runs a scenario from `paramserver.lab.demos` and prints its verdict.

A `Demo` describes what differs between the scenarios. With --json, the last line of standard output is the result as
one JSON object, and all other text goes to standard error.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from paramserver.cli import codes, flags, paths
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.protocol import PROTOCOL, server_flags
from paramserver.cli.show import Facts, Screen, box, screen

if TYPE_CHECKING:
    from paramserver.lab.demos.driver import Outcome, Progress, Reporter
    from paramserver.lab.demos.rounds import RoundsOutcome
    from paramserver.lab.demos.steps import DemoOptions, DemoOutcome
    from paramserver.lab.demos.tables import TablesOutcome

DESCRIPTION = """\
Start three servers and two workers on this machine and train a network on handwritten digits. During training, kill
a leading server and a worker with kill -9. Then train again without failures, and check that the weights on every
server are bit-identical.

With --rounds, workers join, crash and leave during training. Each takes 50 local steps per round (DiLoCo). The demo
then replays the recorded rounds and checks that the weights are bit-identical.

With --mode asp or ssp, results depend on timing, so there is no second run. The demo checks that every push was applied
exactly once and that all servers have the same weights.

With --tables, the workers train a click model with an embedding table on generated data, through the same failures."""
EPILOG = (
    "Exits with 1 if accuracy is too low, an update is lost or duplicated, weights differ, or the run is "
    "inconclusive.\n"
)
FLAGS = (
    Flag("--rounds", "show elastic training in rounds instead: workers join, crash and leave"),
    flags.MODE,
    flags.STALENESS,
    Flag("--tables", "train a click model with an embedding table instead"),
    Flag("--model", "the network: mlp or cnn", flags.choice("mlp", "cnn"), "mlp", "NAME"),
    Flag("--device", "where the workers compute gradients: numpy, or cupy on a GPU", flags.choice("numpy", "cupy"),
         "numpy", "NAME"),
    Flag("--steps", "number of training steps", flags.integer(5, 1_000_000), 600, "N"),
    Flag("--margin", "minimum number of steps before and after each failure", flags.integer(1, 100_000), 100, "N"),
    Flag("--seed", "random seed for weights and batches", flags.integer(0, 2**31 - 1), 1, "N"),
    Flag("--codec", "encoding of gradients, weights and log entries: fp32, bf16 or fp16",
         flags.choice(*flags.CODECS), "fp32", "NAME"),
    Flag("--transport", "auto sends tensors over separate data connections; grpc always uses gRPC [auto]",
         flags.choice("auto", "grpc"), metavar="NAME"),
    PROTOCOL,
    Flag("--accuracy-min", "minimum held-out accuracy; 0.75 by default with --tables, and 0.6 with asp or ssp",
         flags.number(0, 1), 0.95, "FRACTION"),
    Flag("--timeout", "time limit for each of the two runs", flags.number(1, 3600), 300.0, "SECONDS"),
    Flag("--folder", "keep logs, records and server data in this new or empty directory", flags.path, None, "DIR"),
    Flag("--json", "print the result as one JSON object on the last line"),
    Flag("--plain", "print plain lines, even on a terminal"),
)  # fmt: skip
NAMES = {"kill_leader": "server {node} (a leader) killed", "kill_worker": "worker {node} killed"}
HAPPENINGS = {
    "worker_comes": "worker {} joined",
    "worker_killed": "worker {} killed",
    "worker_leaves": "worker {} left",
    "server_killed": "server {} (a leader) killed",
}


@dataclass(frozen=True, slots=True)
class Summary:
    """The result of a demo.

    `title` is printed on success, and `rows` are printed below it. `figures` is the object that --json prints.
    """

    title: str
    rows: list[tuple[str, str]]
    figures: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Demo:
    """The parts of the command that differ between demos."""

    prepare: Callable[[flags.Values, list[str]], Callable[[Reporter], Outcome]]
    """Takes the flags and a list of problems. Appends any flag errors, and returns the function that runs the demo."""
    summarize: Callable[[Any], Summary]
    """Converts the demo's outcome into a `Summary`."""
    flag: str = ""
    rejects: tuple[str, ...] = ()
    """The flags that cannot be combined with `flag`, which is the flag that selects this demo."""
    needs_digits: bool = True


def run(values: flags.Values, problems: list[str]) -> int:
    from paramserver.processes.errors import ProcessError

    demo = TABLES if values["tables"] else ROUNDS if values["rounds"] else STEPS
    problems += [f"--{one} cannot be used with {demo.flag}" for one in demo.rejects if one in values.given]
    if (folder := _folder(values)) is not None:
        problems += paths.not_empty(folder, "--folder")
    if demo.needs_digits and find_spec("sklearn") is None:
        problems.append("the digits data set needs scikit-learn: pip install 'paramserver[demo]'")
    start = demo.prepare(values, problems)
    flags.raise_problems(problems, "demo")
    if folder is not None:
        paths.made(folder, f"--folder {folder}")
    stream = sys.stderr if values["json"] else sys.stdout
    with screen(stream, plain=values["plain"]) as shown:
        try:
            outcome = start(DemoScreen(shown))
        except ProcessError as error:
            raise CommandError(error.cause, " | ".join(error.hint.splitlines())) from error
    return tell(demo, outcome, stream, plain=values["plain"], as_json=values["json"])


def tell(demo: Demo, outcome: Outcome, stream: TextIO, *, plain: bool, as_json: bool) -> int:
    """Print the verdict to `stream` and, with `as_json`, to standard output. Return the exit code."""
    summary, passed = demo.summarize(outcome), not outcome.problems
    rows = [*summary.rows, *(("problem", problem) for problem in outcome.problems)]
    if not passed:
        rows.append(("logs and data", str(outcome.folder)))
    box(summary.title if passed else "The demo failed.", rows, stream, plain=plain, good=passed)
    if as_json:
        print(json.dumps(summary.figures), flush=True)
    return codes.OK if passed else codes.CHECK_FAILED


class DemoScreen:
    """A `Reporter` that writes to a screen. It highlights kills, and the start and the end of each run."""

    def __init__(self, shown: Screen) -> None:
        self._shown = shown

    def progress(self, progress: Progress) -> None:
        self._shown.update(Facts(**asdict(progress)))

    def event(self, text: str) -> None:
        self._shown.event(text, strong="kill" in text or text.startswith(("run ", "training:")))


def _folder(values: flags.Values) -> Path | None:
    return Path(values["folder"]) if values["folder"] else None


def _shared_options(values: flags.Values) -> dict[str, Any]:
    """Return the arguments for `driver.Options`. Without --accuracy-min, each demo keeps its own default."""
    accuracy = {"accuracy_min": values["accuracy_min"]} if "accuracy_min" in values.given else {}
    return {
        "seed": values["seed"],
        "timeout_s": values["timeout"],
        "folder": _folder(values),
        "server_flags": server_flags(values),
        **accuracy,
    }


def _stalled(ms: float) -> str:
    if not math.isfinite(ms):
        return "training stalled for the rest of the run"
    return f"training stalled for {ms:.0f} ms" if ms < 1000 else f"training stalled for {ms / 1000:.2f} s"


# --- the default demo


def options_of(values: flags.Values, problems: list[str]) -> DemoOptions:
    """Return the options of the default demo, and append any conflicts between its flags to `problems`."""
    from paramserver.lab.demos.steps import DemoOptions

    options = DemoOptions(
        steps=values["steps"],
        margin=values["margin"],
        model=values["model"],
        device=values["device"],
        mode=flags.mode_of(values, problems),
        staleness=values["staleness"] or 0,
        codec=values["codec"] or "fp32",
        worker_flags=(f"--transport={values['transport']}",) if values["transport"] else (),
        **_shared_options(values),
    )
    if options.mode != "bsp" and "accuracy_min" not in values.given:
        # The accuracy depends on how stale the last pushes are, and thus on the machine's load. Guessing gives 0.1.
        options = replace(options, accuracy_min=0.6)
    problems += options.validate()
    return options


def _prepare_steps(values: flags.Values, problems: list[str]) -> Callable[[Reporter], Outcome]:
    from paramserver.lab.demos.steps import run_demo

    if values["device"] == "cupy":
        from paramserver.worker.device.probe import NoGpu, found

        # Report this now. Otherwise, each worker would fail after the servers have started.
        if isinstance(gpu := found(), NoGpu):
            problems.append(f"--device cupy: {gpu.why}; {gpu.hint}")
    return partial(run_demo, options_of(values, problems))


def _summarize_steps(outcome: DemoOutcome) -> Summary:
    verdict, once = outcome.verdict, outcome.reference is None
    compared = "the final weights" if once else "the final weights of both runs"
    rows = [
        ("accuracy", f"{verdict.accuracy:.2%} on held-out digits"),
        ("steps", f"{verdict.steps}, {verdict.steps_per_s:.1f} steps/s"),
        *((NAMES[fault.kind].format(node=fault.node), _stalled(fault.stall_ms)) for fault in verdict.faults),
        ("updates lost", str(verdict.lost)),
        ("updates applied twice", str(verdict.duplicated)),
        ("bit-identical", f"{'yes' if verdict.bit_identical else 'no'}, {compared} on all servers"),
    ]
    shown = "every push was applied exactly once" if once else "the weights are the same with and without failures"
    return Summary(f"Nothing was lost: {shown}.", rows, verdict.as_json())


# --- the elastic training demo (--rounds)


def _prepare_rounds(values: flags.Values, _problems: list[str]) -> Callable[[Reporter], Outcome]:
    from paramserver.lab.demos.rounds import RoundsOptions, run_rounds_demo

    return partial(run_rounds_demo, RoundsOptions(**_shared_options(values)))


def _summarize_rounds(outcome: RoundsOutcome) -> Summary:
    rows = [
        ("accuracy", f"{outcome.accuracy:.2%} on held-out digits"),
        ("rounds", f"{outcome.rounds}, with {outcome.workers} workers in total"),
        *((HAPPENINGS[one.what].format(one.number), _stalled(one.waited_ms)) for one in outcome.happenings),
        ("bit-identical", f"{'yes' if outcome.same_bits else 'no'}, all servers compared with a replay of the rounds"),
    ]
    figures = {
        "accuracy": round(outcome.accuracy, 4),
        "rounds": outcome.rounds,
        "workers": outcome.workers,
        "events": [
            {"event": one.what, "number": one.number, "round": one.round, "waited_ms": round(one.waited_ms, 1)}
            for one in outcome.happenings
        ],
        "digest": outcome.digest,
        "bit_identical": outcome.same_bits,
    }
    return Summary("Workers joined, crashed and left, and nothing was lost.", rows, figures)


# --- the embedding table demo (--tables)


def _prepare_tables(values: flags.Values, _problems: list[str]) -> Callable[[Reporter], Outcome]:
    from paramserver.lab.demos.tables import TablesOptions, run_tables_demo

    return partial(run_tables_demo, TablesOptions(steps=values["steps"], **_shared_options(values)))


def _summarize_tables(outcome: TablesOutcome) -> Summary:
    table = outcome.table
    rows = [
        ("accuracy", f"{outcome.accuracy:.2%} on held-out clicks ({outcome.baseline:.2%} without a model)"),
        ("table", f"{table.rows:,} rows; {table.admitted:,} admitted, {table.evicted:,} evicted"),
        *((f"{one.what} {one.number} killed", f"training stalled for {one.stall_ms:,.0f} ms") for one in outcome.kills),
        ("bit-identical", f"{'yes' if outcome.bit_identical else 'no'}, rows and weights of both runs on all servers"),
    ]
    figures = {key: value for key, value in asdict(outcome).items() if key != "folder"}
    return Summary("Nothing was lost: the table is the same with and without failures.", rows, figures)


_STEPS_ONLY = ("mode", "staleness", "model", "device", "margin", "codec", "transport")
STEPS = Demo(_prepare_steps, _summarize_steps)
ROUNDS = Demo(_prepare_rounds, _summarize_rounds, "--rounds", ("steps", *_STEPS_ONLY))
TABLES = Demo(_prepare_tables, _summarize_tables, "--tables", ("rounds", *_STEPS_ONLY), needs_digits=False)
