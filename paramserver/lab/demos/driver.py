"""Runs a demo: manages its directory and its cluster, and polls its workers with a deadline.

Each demo supplies a scenario, which is a function that trains, kills processes and returns an outcome. The scenario
follows its workers with a subclass of `Run`, and sends all its output to a `Reporter`.
"""

from __future__ import annotations

import shutil
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.processes.child import Child
from paramserver.processes.errors import DeadlinePassed, ProcessError
from paramserver.processes.patience import Patience

SERVERS = 3
WORKERS = 2
"""The number of workers at the start of a demo."""
POLL_S = 0.02
ONE_THREAD = dict.fromkeys(("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "MKL_NUM_THREADS"), "1")
"""The workers' environment. The rounding of a matrix product depends on the number of BLAS threads."""


@dataclass(frozen=True, kw_only=True)
class Options:
    """The options that all demos share."""

    seed: int = 1
    accuracy_min: float = 0.95
    timeout_s: float = 300.0
    """The time limit for each training run."""
    folder: Path | None = None
    """The directory for logs and server data. None uses a temporary directory, which is removed if the demo passes."""
    server_flags: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Progress:
    """The state of a run. `steps` is 0 if the total is unknown. `servers` and `workers` describe each process."""

    title: str
    step: int
    steps: int
    loss: float | None = None
    accuracy: float | None = None
    steps_per_s: float = 0.0
    unit: str = "step"
    servers: tuple[str, ...] = ()
    workers: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


class Reporter(Protocol):
    """Displays the progress and the events of a demo."""

    def progress(self, progress: Progress) -> None: ...

    def event(self, text: str) -> None: ...


class Outcome(Protocol):
    """The result of a demo, which passed if it has no problems."""

    @property
    def problems(self) -> tuple[str, ...]: ...

    @property
    def folder(self) -> Path: ...


def drive[OutcomeT: Outcome](options: Options, scenario: Callable[[Path], OutcomeT]) -> OutcomeT:
    """Run `scenario` in the demo's directory. Raises ProcessError if a process fails or times out.

    A temporary directory is removed after a success or Ctrl-C, and kept for inspection after a failure.
    """
    folder = options.folder or Path(tempfile.mkdtemp(prefix="paramserver-demo-"))
    keep = True
    try:
        outcome = scenario(folder)
        keep = bool(outcome.problems)
        return outcome
    except ProcessError as error:
        raise ProcessError(error.cause, error.hint or f"logs are in {folder}") from error
    except KeyboardInterrupt:
        keep = False
        raise
    finally:
        if options.folder is None and not keep:
            shutil.rmtree(folder, ignore_errors=True)


def new_cluster(options: Options, folder: Path, reporter: Reporter) -> Cluster:
    """Return the demo's cluster, whose servers start when its `with` block is entered."""
    reporter.event(f"starting {SERVERS} servers and {WORKERS} workers on this machine")
    return Cluster(SERVERS, folder=folder, options=ServerOptions(flags=options.server_flags, private=True))


class Run(ABC):
    """Follows the workers of one training run. Its time limit starts when it is created."""

    unit = "step"

    def __init__(self, cluster: Cluster, options: Options, reporter: Reporter) -> None:
        self.cluster, self.reporter = cluster, reporter
        self.patience = Patience(options.timeout_s)
        self._timeout_s = options.timeout_s

    @property
    @abstractmethod
    def step(self) -> int:
        """The number of steps, or rounds, that have been completed."""

    @abstractmethod
    def poll_workers(self) -> None:
        """Read the workers' new output and report the progress. Raises ProcessError if a worker has failed."""

    def say(self, text: str) -> None:
        self.reporter.event(f"{self.unit} {self.step}: {text}")

    def until(self, condition: Callable[[], bool], what: str) -> None:
        """Call `poll_workers` until `condition` holds. Raises DeadlinePassed, with `what` in its message."""
        while not condition():
            if self.patience.over:
                raise DeadlinePassed(
                    f"timed out at {self.unit} {self.step} after {self._timeout_s:g} s, waiting for {what}"
                )
            time.sleep(POLL_S)
            self.poll_workers()


def exited(worker: Child) -> ProcessError:
    """Return the error for a worker that exited unexpectedly."""
    hint = f"last lines of {worker.log}:\n{worker.last_words()}"
    return ProcessError(f"{worker.name} exited with code {worker.code}", hint)


def recent_rate(times: Sequence[float]) -> float:
    """Return the steps per second over the last five seconds, given the completion times of the steps."""
    since_s = time.monotonic() - 5.0
    recent = [at for at in times if at > since_s]
    span_s = max(recent) - min(recent) if recent else 0.0
    return (len(recent) - 1) / span_s if span_s else 0.0
