"""Implements `paramserver worker`, which trains a bundled image classifier as one rank of a data-parallel run.

This module builds a `TrainConfig` from the flags, displays and records the progress, and maps errors to exit codes. The
training loop is in `paramserver.worker.bundled.training`.
"""

from __future__ import annotations

import gc
import json
import os
import sys
import time
from collections import Counter, deque
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from paramserver.cli import blas, codes, flags
from paramserver.cli.codes import USAGE, CommandError
from paramserver.cli.evaluation import evaluation_fields, evaluation_lines
from paramserver.cli.flags import Flag
from paramserver.cli.show import Facts, Screen, screen
from paramserver.cli.text import escape
from paramserver.common.listing import listed

if TYPE_CHECKING:
    from paramserver.errors import ParameterServerError
    from paramserver.worker.bundled.training.config import TrainConfig
    from paramserver.worker.bundled.training.events import DataLoaded, Event
    from paramserver.worker.bundled.training.train import TrainResult


DESCRIPTION = """\
Train a small image classifier as one rank of a data-parallel run. By default, each step waits for every rank. If the
worker is killed, start it with the same flags: it takes its rank back and resumes at its current step. With
--mode asp and no --rank, it takes the rank of a worker that has ended on this machine, or else begins a new rank."""
EPILOG = """\
example, in two terminals (R = 0, 1):
  paramserver worker --servers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 --rank R --ranks 2 --steps 400

elastic training, with up to 64 workers by default:
  paramserver worker --servers ... --elastic --model-name free

asynchronous training, in which a worker may be up to 3 steps ahead of the slowest:
  paramserver worker --servers ... --rank R --ranks 4 --mode ssp --staleness 3 --model-name stale

a CNN on your own data (IDX files such as MNIST's, CSV, .npz, or one directory of images per class):
  paramserver worker --servers ... --model cnn --data mnist --model-name mnist --augment rotate:10,crop:2

The last line of standard output has the accuracy and the digest of the weights.
See docs/models.md for networks, data formats and precision.
"""
FLAGS = (
    flags.SERVERS,
    Flag("--rank", "this worker's rank, from 0; or set PARAMSERVER_RANK. With --mode asp, the default is a free rank",
         flags.integer(0, 1023), 0, "R", environment="PARAMSERVER_RANK"),
    Flag("--ranks", "number of workers (world size)", flags.integer(1, 1024), 1, "N", environment="PARAMSERVER_RANKS"),
    flags.MODE,
    flags.STALENESS,
    Flag("--elastic", "elastic training: a step waits only for the live workers. Without --rank, the worker takes a "
         "free rank; --ranks is the maximum number of workers, 64 by default"),
    Flag("--min-workers", "with --elastic: minimum number of workers per step", flags.integer(1, 1024), 1, "N"),
    Flag("--steps", "train until the model reaches this step; with asp and ssp, until this rank does",
         flags.integer(1, 10**9), 400, "N"),
    Flag("--pace-ms", "delay before each step, to simulate a larger network", flags.number(0, 60_000), 0.0, "MS"),
    Flag("--model", "the network: mlp or cnn", flags.choice("mlp", "cnn"), "mlp", "NAME"),
    Flag("--data", "digits (from scikit-learn), a .csv or .npz file, or a directory with IDX, CSV or .npz files or "
         "with one subdirectory of images per class", flags.path, "digits", "digits|PATH"),
    Flag("--test-data", "labelled images to hold out, as a file or directory [the test files of --data, or a fifth of "
         "its images]", flags.path, metavar="PATH"),
    Flag("--classes", "number of classes, for labels 0 to N-1; class names and image directories are counted "
         "automatically", flags.integer(2, 256), 10, "N"),
    Flag("--bad-rows", "what to do with invalid rows: refuse to start, or skip and report them",
         flags.choice("refuse", "skip"), "refuse", "refuse|skip"),
    Flag("--augment", "none, or any of flip, rotate, crop, contrast, brightness and noise, each with an amount",
         flags.text_value, "crop:1", "NAME:AMOUNT,..."),
    Flag("--precision", "fp32, or mixed (fp16 with loss scaling); fixed when the model is created",
         flags.choice("fp32", "mixed"), "fp32", "NAME"),
    Flag("--evaluate-every", "steps between evaluations on held-out images [once per epoch, at least 25]",
         flags.integer(1, 10**9), metavar="N"),
    Flag("--model-name", "the model to create or resume", flags.name_value, "digits", "NAME"),
    Flag("--batch", "batch size per rank", flags.integer(1, 65536), 64, "N"),
    Flag("--seed", "random seed for weights, batches and augmentation", flags.integer(0, 2**63 - 1), 1, "N"),
    Flag("--optimizer", "the optimizer that the servers run, with an optional learning rate: adam, momentum, sgd:0.1",
         flags.text_value, "adam", "NAME[:RATE]"),
    Flag("--codec", "gradient encoding: fp32, bf16 or fp16; int8 or topk compress further for low-bandwidth links",
         flags.choice(*flags.GRADIENT_CODECS), "fp32", "NAME"),
    Flag("--weights-codec", "encoding of the weights that workers receive; must be the same for all ranks",
         flags.choice(*flags.CODECS), "fp32", "NAME"),
    Flag("--log-codec", "encoding of the summed gradient in the replicated log; fixed when the model is created",
         flags.choice(*flags.CODECS), "fp32", "NAME"),
    Flag("--transport", "auto sends tensors over separate data connections where possible; grpc always uses gRPC "
         "[auto]", flags.choice("auto", "grpc"), metavar="NAME"),
    Flag("--device", "where to compute gradients: auto, numpy or cupy", flags.choice("auto", "numpy", "cupy"), "auto",
         "NAME"),
    Flag("--session", "the session file [the launcher's, or in the state directory, by cluster, model and rank]",
         flags.path, metavar="FILE"),
    Flag("--record", "append events to this file as JSON lines", flags.path, metavar="FILE"),
    Flag("--timeout", "how long to wait for the servers at startup (default 30 without progress)",
         flags.number(0.1, 86_400), None, "SECONDS"),
    Flag("--patience", "how long to wait when training stalls", flags.number(0.1, 86_400), 3600.0, "SECONDS"),
    Flag("--json", "print the result as one JSON object, and everything else to standard error"),
    Flag("--plain", "print plain lines, even on a terminal"),
)  # fmt: skip
RATE_STEPS = 50
"""The number of recent steps over which the displayed steps/s is averaged."""


class Recorder:
    """Appends the worker's events to a file as JSON lines, or does nothing if `path` is None.

    `paramserver.lab.records` describes and reads the format. Each line is written with one system call, so it is never
    interleaved with another line. A killed worker may leave a truncated last line. If the file does not end with a
    newline, the constructor therefore adds one.
    """

    def __init__(self, path: Path | None) -> None:
        self._file: int | None = None
        self._path = path
        if path is None:
            return
        try:
            self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
            size = os.fstat(self._file).st_size
            if size and os.pread(self._file, 1, size - 1) != b"\n":
                os.write(self._file, b"\n")
        except OSError as error:
            raise CommandError(f"--record {path}: {error.strerror}", "choose another file", code=USAGE) from None

    def write(self, event: str, time_s: float | None = None, **fields: Any) -> None:
        """Append one event. `time_s` defaults to now, and uses CLOCK_MONOTONIC, which all local processes share."""
        if self._file is not None:
            line = json.dumps({"event": event, "time": time.monotonic() if time_s is None else time_s, **fields}) + "\n"
            try:
                os.write(self._file, line.encode())
            except OSError as error:
                raise CommandError(
                    f"--record {self._path}: {error.strerror}",
                    "free disk space, then restart the worker with the same flags",
                ) from None

    def close(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None


def run(values: flags.Values, problems: list[str]) -> int:
    import os

    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # keep gRPC's log lines out of our output
    blas.one_thread()
    config = config_of(values, problems)
    flags.raise_problems(problems, "worker")

    from paramserver.errors import ParameterServerError
    from paramserver.logs import log_to_stderr
    from paramserver.worker.bundled.training.train import train

    log_to_stderr()
    record = Recorder(_path(values["record"]))
    stream = sys.stderr if values["json"] else sys.stdout
    with screen(stream, plain=values["plain"], dated=True) as shown:
        who = f"rank {config.rank} of {config.ranks}" if config.rank is not None else f"any free rank of {config.ranks}"
        shown.event(f"{who}: looking for servers at {config.servers}")
        reporter = EventReporter(shown, config, record)
        try:
            result = train(config, reporter)
        except ParameterServerError as error:
            raise command_error(error) from error
        finally:
            gc.unfreeze()
    tell(result, reporter.rank, stream, as_json=values["json"])
    return codes.OK


def config_of(values: flags.Values, problems: list[str]) -> TrainConfig:
    """Build the training configuration from the flags, and append any invalid settings to `problems`."""
    from paramserver.model.spec import RANKS_DEFAULT, codec_named, gradient_codec_named
    from paramserver.numerics.optimizers import OPTIMIZERS
    from paramserver.worker.bundled.data import digits
    from paramserver.worker.bundled.data.augment import USUAL, parse_augmentation
    from paramserver.worker.bundled.training.config import TrainConfig, parse_optimizer
    from paramserver.worker.transport.retry import TIMEOUT_S, DefaultLimit

    network = values["model"]
    optimizer, augmentation = parse_optimizer("adam", network), USUAL
    try:
        augmentation = parse_augmentation(values["augment"])
    except ValueError as error:
        problems.append(f"--augment '{escape(values['augment'])}': {error}")
    try:
        optimizer = parse_optimizer(values["optimizer"], network)
    except ValueError as error:
        near = flags.did_you_mean(values["optimizer"].partition(":")[0], list(OPTIMIZERS))
        problems.append(f"--optimizer {values['optimizer']}: {error}{near}")
    elastic, given = values["elastic"], values.given
    if not elastic and (least := values["min_workers"] or 1) > 1:
        problems.append(f"--min-workers {least} needs --elastic; without it, a step waits for all ranks")
    mode = flags.mode_of(values, problems)
    if elastic and mode != "bsp":
        problems.append(f"--elastic cannot be used with --mode {mode}; asp already lets workers join and leave")
        mode = "bsp"
    config = TrainConfig(
        # An invalid flag is already in `problems`. Substitute a valid value, so that the rest is still checked.
        servers=",".join(values["servers"] or ("127.0.0.1:1",)),
        model_name=values["model_name"],
        rank=values["rank"] if "rank" in given or not (elastic or mode == "asp") else None,
        ranks=values["ranks"] if "ranks" in given or not (elastic or mode == "asp") else RANKS_DEFAULT,
        elastic=elastic,
        mode=mode,
        staleness=values["staleness"] or 0,
        min_workers=values["min_workers"] if elastic else 1,
        steps=values["steps"],
        pace_ms=values["pace_ms"],
        batch=values["batch"],
        optimizer=optimizer,
        seed=values["seed"],
        network=network,
        data=values["data"],
        test_data=values["test_data"],
        classes=values["classes"],
        bad_rows=values["bad_rows"],
        augmentation=augmentation,
        precision=values["precision"],
        evaluate_every=values["evaluate_every"],
        codec=gradient_codec_named(values["codec"] or "fp32"),
        weights_codec=codec_named(values["weights_codec"] or "fp32"),
        log_codec=codec_named(values["log_codec"] or "fp32"),
        device=values["device"],
        transport=values["transport"],
        session_file=_path(values["session"] or _launcher_session(values["rank"])),
        connect_timeout_s=values["timeout"] or TIMEOUT_S,
        patience_s=values["patience"] if "patience" in values.given else DefaultLimit(values["patience"]),
    )
    problems += [
        f"--{problem}" if problem.startswith(("rank ", "ranks ")) else problem for problem in config.validate()
    ]
    if values["data"] == digits.NAME and values["test_data"] is not None:
        problems.append("--test-data needs --data PATH; the digits have their own held-out images")
    if values["data"] == digits.NAME and not digits.installed():
        problems.append("the digits data set needs scikit-learn: pip install 'paramserver[demo]'")
    return config


def tell(result: TrainResult, rank: int | None, stream: TextIO, *, as_json: bool) -> None:
    if as_json:
        fields: dict[str, Any] = {
            **evaluation_fields(result.evaluation),
            "rank": rank,
            "digest": result.digest,
            "step": result.step,
            "first_step": result.first_step,
            "seconds": round(result.seconds, 3),
            "bit_identical_claimed": result.bit_identical_claimed,
        }
        print(json.dumps(fields), flush=True)
        return
    if _prints_shared_facts():
        print(*evaluation_lines(result.evaluation, "held-out images"), sep="\n", file=stream)
    rate = (result.step - result.first_step) / result.seconds if result.seconds > 0 else 0.0
    made = f"{result.step} steps ({result.first_step} before this start), {rate:.1f} steps/s"
    claim = "" if result.bit_identical_claimed else "  bit-identical: not guaranteed on this device or in this mode"
    print(f"done: {made}  accuracy {result.accuracy:.2%}  digest {result.digest}{claim}", file=stream, flush=True)


def command_error(error: ParameterServerError) -> CommandError:
    """Convert a client error into a `CommandError`.

    Usage errors and unreachable servers get different exit codes.
    """
    from paramserver import errors

    if isinstance(error, errors.Unavailable | errors.DeadlineExceeded):
        hint = error.hint or "run paramserver status to check the servers"
        return CommandError(error.cause, hint, code=codes.UNREACHABLE)
    if isinstance(error, errors.SpecMismatch):
        hint = "use the flags that this model was created with, or create another model with --model-name NAME"
        return CommandError(error.cause, hint, code=codes.USAGE)
    usage = errors.InvalidArgument | errors.SessionFileError | errors.RankTaken
    if isinstance(error, usage):
        return CommandError(error.cause, error.hint, code=codes.USAGE)
    return CommandError(error.cause, error.hint, code=codes.CHECK_FAILED)


class EventReporter:
    """Records each event of the training loop, and then displays it.

    Recording comes first because displaying can be slow, and a finished step must be recorded even if the process is
    killed.
    """

    def __init__(self, shown: Screen, config: TrainConfig, record: Recorder) -> None:
        self._shown = shown
        self._config = config
        self._record = record
        self._leaders: dict[int, str] = {}
        """Maps each Raft group to a description of its leader, such as "node 2"."""
        self._times: deque[float] = deque(maxlen=RATE_STEPS)
        self.rank = config.rank
        """The rank of this worker. A worker that takes any free rank learns it when it starts."""
        self._step: int | None = None
        """The current step. It is None until this worker has acquired its rank and learned the model's step."""
        self._loss: float | None = None
        self._accuracy: float | None = None
        self._waiting = ""

    def __call__(self, event: Event) -> None:
        from paramserver.worker.api.model.loop import finished
        from paramserver.worker.bundled.training import events

        self._write(event)
        match event:
            case events.DataLoaded():
                self._show_data(event)
            case events.Connected():
                nodes = ", ".join(f"{node} at {address}" for node, address in sorted(event.nodes.items()))
                self._shown.event(f"cluster {event.cluster}: nodes {nodes}")
                session = f"; session {event.session_file}" if event.session_file else ""
                self._shown.event(f"computing gradients with {event.device} ({event.hardware}){session}")
            case events.Started():
                # A failover leaves objects in reference cycles, which only the garbage collector can free. A collection
                # normally also scans the objects of all imported modules, which takes 60 ms. Freeze the existing
                # objects now, so that later collections skip them.
                gc.freeze()
                self._step, self.rank = event.first_step, event.rank
                again = f", resuming at step {event.first_step}" if event.first_step else ""
                self._shown.event(
                    f"rank {event.rank} of {event.ranks} acquired: {event.parameters} parameters, {event.steps} "
                    f"steps{again}"
                )
                if event.warning:
                    self._shown.event(f"warning: {escape(event.warning, 1000)}", strong=True)
                if event.first_step >= event.steps:
                    servers = self._config.servers.split(",")
                    told = finished(self._config.model_name, event.first_step, event.steps, servers)
                    self._shown.event(told, strong=True)
            case events.StepDone():
                self._step, self._loss = event.step + 1, event.loss
                self._accuracy = event.accuracy if event.accuracy is not None else self._accuracy
                self._times.append(event.time_s)
            case events.Waiting():
                self._waiting = event.why
                self._shown.event(f"step {event.step} is waiting ({event.waited_s:.1f} s): {event.why}", strong=True)
            case events.Resumed():
                self._waiting = ""
                self._shown.event(f"step {event.step} resumed after {event.waited_s:.1f} s")
            case events.LeaderChanged():
                who = f"node {event.node}" if event.node else f"the server at {event.address}"
                self._leaders[event.group] = who
                if not event.first:
                    self._shown.event(f"{who} now leads group {event.group}", strong=True)
        if self._step is not None:
            self._shown.update(self.facts())

    def _show_data(self, data: DataLoaded) -> None:
        size = " x ".join(map(str, data.image))
        self._shown.event(
            f"data {data.name}: {data.training} images of {size} to train on, {data.held_out} held out, "
            f"{data.classes} classes; digest {data.digest[:8]}"
        )
        if not _prints_shared_facts():
            return
        for line in data.bad_rows:
            self._shown.event(f"skipped: {line}", strong=True)
        if data.ignored:
            names = listed(map(escape, data.ignored), ", ")
            self._shown.event(f"ignored: {names}; to evaluate on a labelled file, pass --test-data", strong=True)

    def _write(self, event: Event) -> None:
        from paramserver.worker.bundled.training import events

        match event:
            case events.Started():
                self._record.write(
                    "start", time_s=event.time_s, rank=event.rank, pid=event.pid, first_step=event.first_step
                )
            case events.StepDone():
                self._record.write(
                    "step",
                    time_s=event.time_s,
                    rank=self.rank,
                    step=event.step,
                    loss=event.loss,
                    accuracy=event.accuracy,
                    held_out_loss=event.held_out_loss,
                )
            case events.Waiting():
                self._record.write("wait", time_s=event.time_s, rank=self.rank, why=event.why)
            case events.Ended():
                accuracy = event.evaluation.accuracy
                self._record.write("end", time_s=event.time_s, rank=self.rank, accuracy=accuracy, digest=event.digest)

    def facts(self) -> Facts:
        span = self._times[-1] - self._times[0] if len(self._times) > 1 else 0.0
        return Facts(
            title=f"rank {self.rank} of {self._config.ranks}",
            step=self._step or 0,
            steps=self._config.steps,
            loss=self._loss,
            accuracy=self._accuracy,
            steps_per_s=(len(self._times) - 1) / span if span > 0 else 0.0,
            # While the worker is waiting, the last known leaders may be down, so do not show them.
            servers=() if self._waiting else leading(self._leaders),
            notes=(f"waiting: {self._waiting}",) if self._waiting else (),
        )


def leading(leaders: Mapping[int, str]) -> list[str]:
    """Return one line per leader node, with the number of groups that it leads.

    The groups are only counted, because a cluster can have too many to list.
    """
    counts = sorted(Counter(leaders.values()).items())
    return [f"{who} leads {count} group{'s' * (count > 1)}" for who, count in counts]


def _prints_shared_facts() -> bool:
    """Return whether this worker prints what all ranks have in common, such as the table of classes.

    A launcher merges the output of its workers, so only its first worker does.
    """
    return "PARAMSERVER_LAUNCH" not in os.environ or os.environ.get("LOCAL_RANK", "0") == "0"


def _launcher_session(rank: int) -> str | None:
    """Return the session file that the launcher assigned to this rank, if there is one."""
    launched = "PARAMSERVER_LAUNCH" in os.environ and os.environ.get("PARAMSERVER_RANK") == str(rank)
    return os.environ.get("PARAMSERVER_SESSION") if launched else None


def _path(text: str | None) -> Path | None:
    return Path(text) if text else None
