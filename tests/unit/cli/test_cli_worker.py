"""Tests the flags, progress output, event record and exit codes of `paramserver worker`."""

import io
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver import errors
from paramserver.cli import codes, flags
from paramserver.cli.codes import CommandError, UsageProblems
from paramserver.cli.entry import Command, run_command
from paramserver.cli.jobs import worker as command
from paramserver.cli.jobs.worker import Recorder
from paramserver.cli.show import Facts, LiveScreen, PlainScreen, box, screen
from paramserver.lab import records
from paramserver.lab.demos.steps import DemoOptions
from paramserver.numerics.codecs import Codec
from paramserver.worker.bundled.data.idx import BAD_ROWS
from paramserver.worker.bundled.training import events
from paramserver.worker.bundled.training.config import PRECISIONS, TrainConfig, parse_optimizer
from paramserver.worker.bundled.training.evaluate import ClassFigures, Evaluation
from paramserver.worker.bundled.training.network import NETWORKS
from paramserver.worker.bundled.training.train import TrainResult

CONFIG = TrainConfig(servers="127.0.0.1:1", rank=1, ranks=2, steps=10)
EVALUATION = Evaluation(0.25, 0.95, (ClassFigures(0, 0.9, 1.0, 18, 20), ClassFigures(1, None, 0.0, 2, 0)))
EVENTS = (
    events.DataLoaded(0.0, "mnist\n", 90, 20, (28, 28), 2, "0123456789abcdef", ("labels: 1 row cut off: 7",)),
    events.Connected(0.0, "cafe", {1: "127.0.0.1:1"}, "/session", "numpy", "a cpu"),
    events.Started(1.0, 1, 2, 3, 10, 5000, 77),
    events.StepDone(2.0, 3, 0.5, None),
    events.Waiting(3.5, 4, "group 2 has no leader\n", 1.5),
    events.LeaderChanged(3.6, 2, 3, "127.0.0.1:3", 4),
    events.Resumed(4.0, 4, 2.0),
    events.StepDone(4.0, 4, 0.4, 0.95),
    events.Ended(5.0, 5, EVALUATION, "ab", True),
)


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_training_events_are_recorded_and_printed(tmp_path: Path) -> None:
    """A resumed run waits for a leader election and then finishes. The record and the screen show its events, with
    untrusted text escaped.
    """
    stream, path = io.StringIO(), tmp_path / "record"
    reporter = command.EventReporter(PlainScreen(stream, every_s=0.0), CONFIG, Recorder(path))
    for event in EVENTS:
        reporter(event)
    record = records.read(path, 1)
    assert record.events == (
        records.Start(1.0, 77, 3),
        records.Step(3, 2.0, 0.5, None),
        records.Wait(3.5, "group 2 has no leader\n"),
        records.Step(4, 4.0, 0.4, 0.95),
        records.End(5.0, 0.95, "ab"),
    )
    assert {json.loads(line)["rank"] for line in path.read_text().splitlines()} == {1}
    shown = stream.getvalue()
    assert "step 0/" not in shown, "the first step is unknown until the worker holds its rank"
    assert "data mnist\\x0a: 90 images of 28 x 28 to train on, 20 held out, 2 classes; digest 01234567\n" in shown
    assert "* skipped: labels: 1 row cut off: 7\n" in shown
    assert "* step 4 is waiting (1.5 s): group 2 has no leader\\x0a\n" in shown
    assert "* node 3 now leads group 2\n" in shown
    assert "rank 1 of 2: [####----] step 5/10  loss 0.4000  accuracy 95.00%  0.5 steps/s\n" in shown


def test_leader_without_a_node_id_is_shown_by_address(tmp_path: Path) -> None:
    """Node ID 0 means unknown, so the output gives the address instead of `node 0`."""
    stream = io.StringIO()
    reporter = command.EventReporter(PlainScreen(stream, every_s=0.0), CONFIG, Recorder(None))
    reporter(events.LeaderChanged(3.6, 2, 0, "127.0.0.1:3", 4))
    assert "* the server at 127.0.0.1:3 now leads group 2" in stream.getvalue()
    assert list(reporter.facts().servers) == ["the server at 127.0.0.1:3 leads 1 group"]


def test_no_leader_is_shown_while_a_step_waits() -> None:
    """The list of leaders is empty after a Waiting event, and returns after a Resumed event."""
    reporter = command.EventReporter(PlainScreen(io.StringIO(), every_s=0.0), CONFIG, Recorder(None))
    reporter(events.LeaderChanged(3.0, 2, 3, "127.0.0.1:3", 4))
    reporter(next(event for event in EVENTS if isinstance(event, events.Waiting)))
    assert not reporter.facts().servers
    reporter(next(event for event in EVENTS if isinstance(event, events.Resumed)))
    assert list(reporter.facts().servers) == ["node 3 leads 1 group"]


def test_worker_of_a_finished_model_explains_how_to_start_over(tmp_path: Path) -> None:
    stream = io.StringIO()
    reporter = command.EventReporter(PlainScreen(stream, every_s=0.0), CONFIG, Recorder(None))
    reporter(events.Started(1.0, 1, 2, 10, 10, 5000, 77))
    assert "nothing to train: model 'digits' is at step 10 of 10 already" in stream.getvalue()
    assert "paramserver model delete digits --servers 127.0.0.1:1" in stream.getvalue()


def test_a_terminal_gets_a_live_panel(monkeypatch: pytest.MonkeyPatch) -> None:
    """On an xterm, the panel prints markup literally, escapes control characters and draws an ASCII progress bar."""
    monkeypatch.setenv("TERM", "xterm")
    stream = Terminal()
    shown = screen(stream)
    assert isinstance(shown, LiveScreen)
    with shown:
        shown.update(Facts("a [bold]run[/bold]", 5, 10, 0.5, 0.9, 3.0, ("1 leads\x07",), ("server 3 is dead\x07",)))
        shown.event("kill [red]-9[/red]\x1b[2J", strong=True)
    text = stream.getvalue()
    assert "a [bold]run[/bold]" in text  # Untrusted text is not interpreted as markup.
    assert "kill [red]-9[/red]\\x1b[2J" in text
    assert "server 3 is dead\\x07" in text
    assert "1 leads\\x07" in text
    assert f"[{'#' * 15}{'-' * 15}] 5/10" in text, "the bar must be readable without color"
    box("Title", [("bit-identical", "yes")], stream, plain=False, good=True)
    assert "yes" in stream.getvalue()


@pytest.mark.parametrize("setting", ["dumb", ""])
def test_dumb_terminal_pipe_and_plain_option_get_plain_lines(monkeypatch: pytest.MonkeyPatch, setting: str) -> None:
    monkeypatch.setenv("TERM", setting)
    assert isinstance(screen(Terminal()), PlainScreen)
    monkeypatch.setenv("TERM", "xterm")
    assert isinstance(screen(Terminal(), plain=True), PlainScreen)
    assert isinstance(screen(io.StringIO()), PlainScreen)


@pytest.mark.parametrize(("local_rank", "printed"), [("0", True), ("1", False)])
def test_only_the_first_worker_of_a_launcher_prints_what_all_ranks_share(local_rank, printed, monkeypatch) -> None:
    monkeypatch.setenv("PARAMSERVER_LAUNCH", "1")
    monkeypatch.setenv("LOCAL_RANK", local_rank)
    stream = io.StringIO()
    reporter = command.EventReporter(PlainScreen(stream, every_s=0.0), CONFIG, Recorder(None))
    for event in EVENTS:
        reporter(event)
    command.tell(TrainResult(3, 10, EVALUATION, "ab", 7.0, True), reporter.rank, stream, as_json=False)
    assert ("precision" in stream.getvalue()) == ("skipped:" in stream.getvalue()) == printed
    assert "done: 10 steps" in stream.getvalue()


def test_final_report_shows_overall_and_per_class_metrics(capsys: pytest.CaptureFixture[str]) -> None:
    """The JSON and text reports contain the loss, accuracy, digest, and each class's precision and recall."""
    result = TrainResult(
        first_step=3, step=10, evaluation=EVALUATION, digest="ab", seconds=7.0, bit_identical_claimed=True
    )
    command.tell(result, 1, io.StringIO(), as_json=True)
    fields = json.loads(capsys.readouterr().out)
    assert (fields["rank"], fields["digest"], fields["loss"], fields["accuracy"]) == (1, "ab", 0.25, 0.95)
    assert fields["classes"][1] == {"class": 1, "precision": None, "recall": 0.0, "images": 2, "taken": 0}
    stream = io.StringIO()
    command.tell(result, 1, stream, as_json=False)
    assert stream.getvalue().splitlines() == [
        "held-out images: loss 0.2500  accuracy 95.00%",
        "class  precision  recall   images  predicted",
        "0      90.00%     100.00%  18      20",
        "1      -          0.00%    2       0",
        "done: 10 steps (3 before this start), 1.0 steps/s  accuracy 95.00%  digest ab",
    ]


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.Unavailable("nobody", "start one"), codes.UNREACHABLE),
        (errors.DeadlineExceeded("late"), codes.UNREACHABLE),
        (errors.RankTaken("taken", holder="x"), codes.USAGE),
        (errors.SpecMismatch("another"), codes.USAGE),
        (errors.SessionFileError("locked"), codes.USAGE),
        (errors.StepPassed("gone on"), codes.CHECK_FAILED),
    ],
)
def test_each_client_error_maps_to_an_exit_code(error: errors.ParameterServerError, code: int) -> None:
    converted = command.command_error(error)
    assert (converted.code, converted.cause) == (code, error.cause)


def test_all_worker_flag_errors_are_reported_together() -> None:
    line = ["--servers", "nowhere", "--rank", "2", "--ranks", "2", "--optimizer", "adm", "--model-name", "../x"]
    with pytest.raises(UsageProblems) as caught:
        run_command(Command("worker", "", "paramserver.cli.jobs.worker"), line)
    problems = "\n".join(caught.value.problems)
    for part in ("--servers 'nowhere'", "--rank 2: expected 0 to 1", "did you mean adam?", "no path"):
        assert part in problems, problems


def test_unwritable_record_path_is_a_usage_error(tmp_path: Path) -> None:
    line = ["--servers", "127.0.0.1:1", "--record", str(tmp_path / "no" / "record")]
    with pytest.raises(CommandError) as caught:
        run_command(Command("worker", "", "paramserver.cli.jobs.worker"), line)
    assert caught.value.code == codes.USAGE


def test_flags_and_config_agree_on_defaults() -> None:
    """The defaults that --help shows equal the defaults of `TrainConfig`."""
    shown = {flag.key: flag.default for flag in command.FLAGS}
    defaults = TrainConfig(servers="127.0.0.1:1")
    same = ("rank", "ranks", "steps", "model_name", "batch", "seed", "device", "data", "classes", "bad_rows")
    for key in (*same, "precision", "evaluate_every"):
        assert shown[key] == getattr(defaults, key), key
    assert (shown["model"], shown["augment"]) == (defaults.network, str(defaults.augmentation))
    values = flags.Values({**shown, "servers": ("127.0.0.1:1",)}, frozenset())
    config = command.config_of(values, [])
    assert config.optimizer == defaults.optimizer
    assert (config.codec, config.weights_codec, config.log_codec) == (Codec.FP32,) * 3


def test_an_elastic_worker_takes_a_free_rank_unless_it_names_one() -> None:
    """--elastic alone leaves the rank unset, with 64 ranks available. Explicit --rank and --ranks are kept."""
    defaults = {flag.key: flag.default for flag in command.FLAGS} | {"servers": ("127.0.0.1:1",), "elastic": True}
    config = command.config_of(flags.Values(defaults, frozenset({"elastic"})), problems := [])
    assert (config.rank, config.ranks, problems) == (None, 64, [])
    named = flags.Values(defaults | {"rank": 1, "ranks": 2}, frozenset({"elastic", "rank", "ranks"}))
    config = command.config_of(named, [])
    assert (config.rank, config.ranks) == (1, 2)


def test_flag_choices_match_the_training_configuration() -> None:
    """The CLI duplicates the choices so that --help needs no NumPy. The lists must match, and chosen values must
    reach the configuration.
    """
    takes = {flag.key: flag.convert for flag in command.FLAGS}
    for key, choices in (("model", NETWORKS), ("precision", PRECISIONS), ("bad_rows", BAD_ROWS)):
        convert = takes[key]
        assert convert is not None
        with pytest.raises(ValueError, match=f"expected one of {', '.join(choices)}$"):
            convert("?")
    defaults = {flag.key: flag.default for flag in command.FLAGS} | {"servers": ("127.0.0.1:1",)}
    chosen = {"model": "cnn", "precision": "mixed", "augment": "rotate:10", "evaluate_every": 7, "bad_rows": "skip"}
    config = command.config_of(flags.Values(defaults | chosen, frozenset()), [])
    assert (config.network, config.precision, config.evaluate_every, config.bad_rows) == ("cnn", "mixed", 7, "skip")
    assert str(config.augmentation) == "rotate:10"
    assert config.optimizer == parse_optimizer("adam", "cnn") != parse_optimizer("adam")


def test_worker_has_three_codec_flags_and_demo_sets_all_three() -> None:
    """The worker sets the gradient, weight and log codecs separately. The demo passes its one codec to all three
    flags.
    """
    defaults = {flag.key: flag.default for flag in command.FLAGS} | {"servers": ("127.0.0.1:1",)}
    chosen = {"codec": "bf16", "weights_codec": "fp16", "log_codec": "fp32"}
    config = command.config_of(flags.Values(defaults | chosen, frozenset()), [])
    assert (config.codec, config.weights_codec, config.log_codec) == (Codec.BF16, Codec.FP16, Codec.FP32)
    assert config.spec().log_codec is Codec.FP32
    options = DemoOptions(codec="fp16", worker_flags=("--batch=8",))
    codecs = ("--codec=fp16", "--weights-codec=fp16", "--log-codec=fp16")
    assert options.flags_of_workers == ("--model=mlp", *codecs, "--batch=8")


@pytest.mark.parametrize(
    "args",
    [
        ["worker", "--servers", "127.0.0.1:1", "--rank", "5", "--ranks", "2"],
        ["server", "--node", "3", "--members", "1=127.0.0.1:1", "--data-dir", "nowhere"],
        ["sim", "run", "--seeds", "0:1", "--kind", "ledger"],
        ["sim", "replay", "0", "--kind", "ledger"],
    ],
    ids=lambda args: " ".join(args[:2]),
)
def test_commands_default_to_one_blas_thread(args: list[str]) -> None:
    """The command sets OPENBLAS_NUM_THREADS to 1 before NumPy loads, and keeps the user's OMP_NUM_THREADS."""
    code = (
        "import os, sys\n"
        "os.environ['OMP_NUM_THREADS'] = '3'\n"
        "import paramserver.cli\n"
        "assert 'numpy' not in sys.modules\n"
        f"paramserver.cli.main({args})\n"
        "print(os.environ['OPENBLAS_NUM_THREADS'], os.environ['OMP_NUM_THREADS'], len(os.listdir('/proc/self/task')))\n"
    )
    environment = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
    result = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True)
    assert result.stdout.splitlines()[-1].split() == ["1", "3", "1"], result.stderr


@pytest.mark.parametrize(
    ("args", "problem"),
    [
        (["--mode=ssp", "--staleness=-1"], "--staleness"),
        (["--mode=asp", "--staleness=2"], "--staleness needs --mode ssp"),
        (["--mode=ssp", "--elastic"], "--elastic cannot be used with --mode ssp"),
    ],
)
def test_flags_that_conflict_with_the_mode_are_rejected(args: list[str], problem: str) -> None:
    with pytest.raises(UsageProblems) as caught:
        run_command(Command("worker", "", "paramserver.cli.jobs.worker"), ["--servers=127.0.0.1:7101", *args])
    assert [problem in message for message in caught.value.problems] == [True]


def test_min_workers_requires_elastic() -> None:
    with pytest.raises(UsageProblems) as caught:
        run_command(
            Command("worker", "", "paramserver.cli.jobs.worker"),
            ["--servers=127.0.0.1:7101", "--ranks=4", "--min-workers=3"],
        )
    assert caught.value.problems == ["--min-workers 3 needs --elastic; without it, a step waits for all ranks"]
