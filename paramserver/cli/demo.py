"""`paramserver demo`: runs `paramserver.lab.demos.steps`, and shows it.

With --json the last line of standard output is one object with the figures, and the text for people goes to standard
error.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from paramserver.cli import codes, demo_tables, flags, paths
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.protocol import PROTOCOL, server_flags
from paramserver.cli.show import Facts, Screen, box, screen

if TYPE_CHECKING:
    from paramserver.lab.cluster import Cluster
    from paramserver.lab.demos.rounds import RoundsOutcome, RoundsProgress
    from paramserver.lab.demos.steps import DemoOptions, DemoOutcome, Progress
    from paramserver.lab.demos.verdict import FaultFigure, RunResult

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
    Flag("--steps", "number of training steps", flags.integer(5, 1_000_000), 600, "N"),
    Flag("--margin", "minimum number of steps before and after each failure", flags.integer(1, 100_000), 100, "N"),
    Flag("--seed", "random seed for weights and batches", flags.integer(0, 2**31 - 1), 1, "N"),
    Flag("--codec", "encoding of gradients, weights and log entries: fp32, bf16 or fp16",
         flags.choice(*flags.CODECS), "fp32", "NAME"),
    Flag("--transport", "auto sends tensors over separate data connections; grpc always uses gRPC [auto]",
         flags.choice("auto", "grpc"), metavar="NAME"),
    PROTOCOL,
    Flag("--accuracy-min", "minimum held-out accuracy; 0.75 by default with --tables",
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
WITHOUT_ROUNDS = ("mode", "staleness", "model", "steps", "margin", "codec", "transport")
RUNS = {
    "training": "train on digits asynchronously, and kill a server and a worker",
    "run 1 of 2": "train on digits, and kill a server and a worker",
    "run 2 of 2": "repeat the training without failures",
}


def run(values: flags.Values, problems: list[str], tamper: Callable[[RunResult], RunResult] | None = None) -> int:
    """`tamper`: see `paramserver.lab.demos.steps.run_demo`."""
    from paramserver.lab.demos.steps import run_demo
    from paramserver.processes.errors import ProcessError

    if values["tables"]:
        return demo_tables.run(values, problems)
    if values["rounds"]:
        return _run_rounds(values, problems)
    options = options_of(values, problems)
    flags.raise_problems(problems, "demo")
    if options.folder is not None:
        paths.made(options.folder, f"--folder {options.folder}")
    stream = sys.stderr if values["json"] else sys.stdout
    with screen(stream, plain=values["plain"]) as shown:
        try:
            outcome = run_demo(options, DemoScreen(shown), tamper)
        except ProcessError as error:
            raise CommandError(error.cause, " | ".join(error.hint.splitlines())) from error
    return tell(outcome, stream, plain=values["plain"], as_json=values["json"])


def options_of(values: flags.Values, problems: list[str]) -> DemoOptions:
    """Adds to `problems` what is wrong with the flags together."""
    from paramserver.lab.demos.steps import DemoOptions

    folder = _folder(values, problems)
    options = DemoOptions(
        steps=values["steps"],
        margin=values["margin"],
        seed=values["seed"],
        accuracy_min=values["accuracy_min"],
        timeout_s=values["timeout"],
        folder=folder,
        model=values["model"],
        mode=flags.mode_of(values, problems),
        staleness=values["staleness"] or 0,
        codec=values["codec"] or "fp32",
        server_flags=server_flags(values),
        worker_flags=(f"--transport={values['transport']}",) if values["transport"] else (),
    )
    problems += options.validate()
    return options


def _folder(values: flags.Values, problems: list[str]) -> Path | None:
    """--folder. Adds to `problems` what both demos need."""
    from importlib.util import find_spec

    folder = Path(values["folder"]) if values["folder"] else None
    if folder is not None:
        problems += paths.not_empty(folder, "--folder")
    if find_spec("sklearn") is None:
        problems.append("the digits data set needs scikit-learn: pip install 'paramserver[demo]'")
    return folder


def _run_rounds(values: flags.Values, problems: list[str]) -> int:
    from paramserver.lab.demos.rounds import RoundsOptions, run_rounds_demo
    from paramserver.processes.errors import ProcessError

    problems += [f"--{one} cannot be used with --rounds" for one in WITHOUT_ROUNDS if one in values.given]
    options = RoundsOptions(
        seed=values["seed"],
        accuracy_min=values["accuracy_min"],
        timeout_s=values["timeout"],
        folder=_folder(values, problems),
        server_flags=server_flags(values),
    )
    flags.raise_problems(problems, "demo")
    if options.folder is not None:
        paths.made(options.folder, f"--folder {options.folder}")
    stream = sys.stderr if values["json"] else sys.stdout
    with screen(stream, plain=values["plain"]) as shown:
        try:
            outcome = run_rounds_demo(options, RoundsScreen(shown))
        except ProcessError as error:
            raise CommandError(error.cause, " | ".join(error.hint.splitlines())) from error
    return tell_rounds(outcome, stream, plain=values["plain"], as_json=values["json"])


def tell_rounds(outcome: RoundsOutcome, stream: TextIO, *, plain: bool, as_json: bool) -> int:
    """The verdict for people and, if asked for, for programs. Returns the exit code."""
    rows = [
        ("accuracy", f"{outcome.accuracy:.2%} on held-out digits"),
        ("rounds", f"{outcome.rounds}, with {outcome.workers} workers in total"),
        *(
            (HAPPENINGS[one.what].format(one.number), f"training stalled for {_ms(one.waited_ms)}")
            for one in outcome.happenings
        ),
        ("bit-identical", f"{'yes' if outcome.same_bits else 'no'}, all servers compared with a replay of the rounds"),
    ]
    rows += [("problem", problem) for problem in outcome.problems]
    if not outcome.passed:
        rows.append(("logs and data", str(outcome.folder)))
    title = "Workers joined, crashed and left, and nothing was lost." if outcome.passed else "The demo failed."
    box(title, rows, stream, plain=plain, good=outcome.passed)
    if as_json:
        print(json.dumps(_rounds_json(outcome)), flush=True)
    return codes.OK if outcome.passed else codes.CHECK_FAILED


def _rounds_json(outcome: RoundsOutcome) -> dict[str, Any]:
    return {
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


def tell(outcome: DemoOutcome, stream: TextIO, *, plain: bool, as_json: bool) -> int:
    """The verdict for people and, if asked for, for programs. Returns the exit code."""
    verdict, once = outcome.verdict, outcome.reference is None
    compared = "the final weights" if once else "the final weights of both runs"
    rows = [
        ("accuracy", f"{verdict.accuracy:.2%} on held-out digits"),
        ("steps", f"{verdict.steps}, {verdict.steps_per_s:.1f} steps/s"),
        *((_fault_name(fault), f"training stalled for {_ms(fault.stall_ms)}") for fault in verdict.faults),
        ("updates lost", str(verdict.lost)),
        ("updates applied twice", str(verdict.duplicated)),
        ("bit-identical", f"{'yes' if verdict.bit_identical else 'no'}, {compared} on all servers"),
    ]
    rows += [("problem", problem) for problem in verdict.problems]
    if not verdict.passed:
        rows.append(("logs and data", str(outcome.folder)))
    shown = "every push was applied exactly once" if once else "the weights are the same with and without failures"
    title = f"Nothing was lost: {shown}." if verdict.passed else "The demo failed."
    box(title, rows, stream, plain=plain, good=verdict.passed)
    if as_json:
        print(json.dumps(verdict.as_json()), flush=True)
    return codes.OK if verdict.exit_code == 0 else codes.CHECK_FAILED


def _fault_name(fault: FaultFigure) -> str:
    return NAMES.get(fault.kind, fault.kind + " {node}").format(node=fault.node)


def _ms(value: float) -> str:
    if not math.isfinite(value):
        return "the rest of the run"
    return f"{value:.0f} ms" if value < 1000 else f"{value / 1000:.2f} s"


class RoundsScreen:
    """A `Reporter` of the demo in rounds on a screen."""

    def __init__(self, shown: Screen) -> None:
        self._shown = shown

    def progress(self, progress: RoundsProgress) -> None:
        self._shown.update(
            Facts(
                title="training",
                step=progress.round,
                steps=0,
                loss=progress.loss,
                accuracy=progress.accuracy,
                steps_per_s=progress.rounds_per_s,
                unit="round",
                workers=progress.workers,
            )
        )

    def event(self, text: str) -> None:
        self._shown.event(text, strong="kill" in text)


class DemoScreen:
    """A `Reporter` of the lab on a screen."""

    def __init__(self, shown: Screen) -> None:
        self._shown = shown
        self._servers: tuple[int, ...] = ()

    def begins(self, run: str, steps: int) -> None:
        self._shown.event(f"{run}: {RUNS[run]}", strong=True)
        self._shown.event("starting 3 servers and 2 workers on this machine")
        self._shown.update(Facts(run, 0, steps))

    def ready(self, run: str, cluster: Cluster) -> None:
        self._servers = tuple(cluster.addresses)
        self._shown.event(f"servers are ready: {','.join(cluster.addresses.values())}")

    def progress(self, progress: Progress) -> None:
        facts = Facts(
            title=progress.run,
            step=progress.step,
            steps=progress.steps,
            loss=progress.loss,
            accuracy=progress.accuracy,
            steps_per_s=progress.steps_per_s,
            servers=[f"{node} {_doing(node, progress)}" for node in self._servers],
            notes=[f"waiting for {progress.waiting}"] if progress.waiting else (),
        )
        self._shown.update(facts)

    def event(self, run: str, text: str) -> None:
        self._shown.event(text, strong="kill" in text)

    def ended(self, run: str, result: RunResult) -> None:
        ends = [record.end for record in result.records if record.end is not None]
        digests = ", ".join(sorted({end.digest for end in ends})) or "none"
        digests = "" if run == "training" else f", digest of all weights {digests}"  # workers end at different times
        self._shown.event(f"{run}: done{digests}", strong=True)


def _doing(node: int, progress: Progress) -> str:
    if node in progress.down:
        return "down"
    return "leader" if node in progress.leading else "follower"
