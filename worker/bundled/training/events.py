"""Defines the events that the training loop reports to its `on_event` callback.

Times are seconds of CLOCK_MONOTONIC (`time.monotonic()`), which all processes of a machine share.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from paramserver.worker.bundled.training.evaluate import Evaluation


@dataclass(frozen=True, slots=True)
class DataLoaded:
    """The data set was loaded.

    `image` is (height, width), `digest` identifies the data, and `bad_rows` describes the skipped rows. `ignored` has
    the files and directories that were not read.
    """

    time_s: float
    name: str
    training: int
    held_out: int
    image: tuple[int, int]
    classes: int
    digest: str
    bad_rows: tuple[str, ...] = ()
    class_names: tuple[str, ...] = ()
    ignored: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Connected:
    """The client has connected.

    `nodes` maps each node to its address. `device` is "numpy" or "cupy", and `hardware` describes that device.
    """

    time_s: float
    cluster: str
    nodes: dict[int, str]
    session_file: str
    device: str
    hardware: str


@dataclass(frozen=True, slots=True)
class Started:
    """The worker has acquired its rank.

    `first_step` is the step at which it starts, which is above 0 after a restart (S7 restarted-rank). `parameters` is
    the number of float32 values in the model. `warning` is set if the model was first trained on other data.
    """

    time_s: float
    rank: int
    ranks: int
    first_step: int
    steps: int
    parameters: int
    pid: int
    warning: str = ""


@dataclass(frozen=True, slots=True)
class StepDone:
    """Every block of `step` was applied, and the new weights have arrived.

    `loss` is the loss of this rank's batch before the step. The held-out values are None if no evaluation ran.
    """

    time_s: float
    step: int
    loss: float
    accuracy: float | None
    held_out_loss: float | None = None


@dataclass(frozen=True, slots=True)
class Waiting:
    """Training has made no progress for `waited_s` seconds, and will resume automatically.

    The event is sent when the reason changes, and repeated every `train.REMIND_S` seconds.
    """

    time_s: float
    step: int
    why: str
    waited_s: float


@dataclass(frozen=True, slots=True)
class Resumed:
    """Training has resumed after a `Waiting` event."""

    time_s: float
    step: int
    waited_s: float


@dataclass(frozen=True, slots=True)
class LeaderChanged:
    """A group has a new leader. Group 0 is the metadata group.

    `node` is 0 if only the leader's address is known. `first` is true for the first leader that this worker learns of.
    """

    time_s: float
    group: int
    node: int
    address: str
    term: int
    first: bool = False


@dataclass(frozen=True, slots=True)
class Ended:
    """Training has finished. `digest` is the xxh3-128 digest of the final weights.

    `bit_identical_claimed` is true if training is deterministic with this device and mode. A run with faults then ends
    with the same digest as a run without them.
    """

    time_s: float
    step: int
    evaluation: Evaluation
    digest: str
    bit_identical_claimed: bool


Event: TypeAlias = DataLoaded | Connected | Started | StepDone | Waiting | Resumed | LeaderChanged | Ended
OnEvent: TypeAlias = Callable[[Event], None]
