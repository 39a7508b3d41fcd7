"""The configuration of one rank of the bundled training loop: a `TrainConfig`.

Owns its defaults and checks, and how the model's spec, the network and the data set are made from it. Must not know:
how training goes on, command lines.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from paramserver.common.listing import listed
from paramserver.model.spec import Mode, ModelSpec, NonFinite, TensorSpec
from paramserver.numerics.optimizers import OPTIMIZERS, OptimizerSpec
from paramserver.numerics.types import Codec, GradientCodec
from paramserver.worker import device as devices
from paramserver.worker.api.arguments import parse_servers
from paramserver.worker.bundled.data import digits, sources
from paramserver.worker.bundled.data.augment import USUAL, Augmentation
from paramserver.worker.bundled.data.batches import Batches
from paramserver.worker.bundled.data.checks import BAD_ROWS, OnBadRows
from paramserver.worker.bundled.data.dataset import Dataset
from paramserver.worker.bundled.training.mixed import Mixed
from paramserver.worker.bundled.training.network import NETWORKS, NeuralNetwork, build
from paramserver.worker.errors import InvalidArgument

PRECISIONS = ("fp32", "mixed")
MODES = {"bsp": Mode.FIXED, "asp": Mode.ASP, "ssp": Mode.SSP}
EVALUATE_EVERY_MIN = 25


@dataclass(frozen=True, kw_only=True)
class TrainConfig:
    """One rank's part in a run. All ranks of a run give the same values but `rank`, `device` and files."""

    servers: str
    """host:port,host:port,..."""
    model_name: str = "digits"
    rank: int | None = 0
    """None, with `elastic`: one that nobody holds."""
    ranks: int = 1
    """Workers in the run; a step waits for all of them. With `elastic`: how many there can be at once."""
    elastic: bool = False
    """Workers come and go, and a step waits for those that are there."""
    min_workers: int = 1
    """With `elastic`: no step is made with fewer."""
    mode: str = "bsp"
    """One of MODES."""
    staleness: int = 3
    """With mode "ssp": how many steps a rank may be ahead of the slowest."""
    steps: int = 400
    """The run ends when this rank has reached this step."""
    pace_ms: float = 0.0
    """A wait before each step, as if the network were larger."""
    batch: int = 64
    """Images a rank and step."""
    optimizer: OptimizerSpec = field(default_factory=lambda: parse_optimizer("adam"))
    seed: int = 1
    """Of initial values and batches."""
    network: str = "mlp"
    """One of NETWORKS."""
    hidden: tuple[int, ...] = (128, 64)
    """Units of the hidden layers of an mlp."""
    data: str = digits.NAME
    """"digits", or the path of a data set."""
    classes: int = digits.CLASSES
    bad_rows: OnBadRows = "refuse"
    """What to do with rows of the data that cannot be right."""
    augmentation: Augmentation = USUAL
    precision: str = "fp32"
    """One of PRECISIONS: how gradients are computed; weights and gradients of the model are float32 with either."""
    block_bytes: int = 16 * 1024
    """Small, so that a small model is spread over several groups."""
    log_codec: Codec = Codec.FP32
    """Of the sums in the log; part of the model."""
    codec: Codec | GradientCodec = Codec.FP32
    """Of this rank's gradients on the way."""
    weights_codec: Codec = Codec.FP32
    """Of the weights that come back, with which the gradient is computed."""
    transport: str | None = None
    """As `connect` takes it."""
    device: str = "auto"
    session_file: Path | None = None
    """Where the session is kept; None: by cluster, model and rank in the user's state folder."""
    evaluate_every: int | None = None
    """Steps between evaluations on the held-out images; None: once a data epoch, at least EVALUATE_EVERY_MIN steps."""
    connect_timeout_s: float = 30.0
    patience_s: float = 3600.0
    """How long to wait without progress before the run ends with DeadlineExceeded."""

    def validate(self) -> list[str]:
        """All problems at once; empty when the run may start."""
        problems = []
        try:
            parse_servers(self.servers)
        except InvalidArgument as error:
            problems.append(str(error))
        for name, low, high in (
            ("steps", 1, 10**9),
            ("pace_ms", 0, 60_000),
            ("batch", 1, 65_536),
            ("classes", 2, 256),
            ("evaluate_every", 1, 10**9),
            ("seed", 0, 2**63 - 1),
        ):
            value = getattr(self, name)
            if value is not None and not low <= value <= high:
                problems.append(f"{name} {value}: expected {low} to {high}")
        if self.rank is None:
            if not self.elastic and self.mode != "asp":
                problems.append("rank None: expected a number, except with elastic or asp")
        elif not 0 <= self.rank < self.ranks:
            problems.append(f"rank {self.rank}: expected 0 to {self.ranks - 1} (ranks is {self.ranks})")
        if not all(1 <= units <= 8192 for units in self.hidden):
            problems.append(f"hidden {self.hidden}: expected layers of 1 to 8192 units")
        for name, choices in (
            ("device", devices.CHOICES),
            ("network", NETWORKS),
            ("precision", PRECISIONS),
            ("mode", ("bsp",) if self.elastic else MODES),
            ("bad_rows", BAD_ROWS),
        ):
            if getattr(self, name) not in choices:
                problems.append(f"{name} {getattr(self, name)!r}: expected one of {', '.join(choices)}")
        problems += [f"augmentation: {problem}" for problem in self.augmentation.validate()]
        for name in ("connect_timeout_s", "patience_s"):
            if not 0 < getattr(self, name) <= 86_400:
                problems.append(f"{name} {getattr(self, name)}: expected more than 0 and at most 86400")
        if self.network in NETWORKS:
            try:
                problems += [str(problem) for problem in self.spec().validate()]
            except InvalidArgument as error:
                problems.append(f"{error.cause}: {error.hint}")
            except ValueError as error:
                problems.append(f"network {self.network}: {error}")
        return problems

    def spec(self) -> ModelSpec:
        """Raises InvalidArgument when the data is not there, ValueError when its images are too small."""
        tensors = tuple(TensorSpec(name, shape) for name, shape in self.build().shapes().items())
        return ModelSpec(
            self.model_name,
            tensors,
            self.optimizer,
            self.ranks,
            block_bytes=self.block_bytes,
            log_codec=self.log_codec,
            mode=Mode.ELASTIC if self.elastic else MODES.get(self.mode, Mode.FIXED),
            staleness=self.staleness if self.mode == "ssp" and not self.elastic else 0,
            min_workers=self.min_workers,
            # A step whose gradient float16 cannot hold is left out by all ranks together.
            non_finite=NonFinite.SKIP if self.precision == "mixed" else NonFinite.REJECT,
        )

    def build(self, xp: Any = np) -> NeuralNetwork:
        """Raises as `spec`."""
        if self.data == digits.NAME:  # known without scikit-learn
            image, classes = (digits.SIDE, digits.SIDE), self.classes
        else:
            image, classes = self._dataset.image, self._dataset.classes
        network = build(self.network, image, classes, self.hidden, xp)
        return Mixed(network, xp) if self.precision == "mixed" else network

    def load(self) -> Dataset:
        """The data set, read once. Raises InvalidArgument."""
        return self._dataset

    @cached_property
    def _dataset(self) -> Dataset:
        return sources.load(self.data, classes=self.classes, bad_rows=self.bad_rows)

    def batches(self, data: Dataset, rank: int | None = None) -> Batches:
        """Of that rank; None: of this one."""
        return Batches(
            data,
            seed=self.seed,
            rank=rank if rank is not None else self.rank or 0,
            ranks=self.ranks,
            size=self.batch,
            augmentation=self.augmentation,
        )


def parse_optimizer(text: str, network: str = "mlp") -> OptimizerSpec:
    """One of OPTIMIZERS, such as "adam", with a learning rate of one's own after a colon: "adam:0.002"; without one,
    that of `network`. Raises ValueError."""
    kind, colon, rate = text.partition(":")
    if kind not in OPTIMIZERS:
        raise ValueError(f"expected one of {', '.join(OPTIMIZERS)}, such as adam or adam:0.002")
    rates = OPTIMIZERS[kind].usual_rates
    usual = rates.get(network, rates["mlp"])
    try:
        optimizer = OPTIMIZERS[kind](float(rate) if colon else usual)
    except ValueError:
        raise ValueError(f"expected a learning rate after the colon, such as {kind}:{usual}") from None
    if problems := optimizer.validate():
        raise ValueError(listed(problems))
    return optimizer
