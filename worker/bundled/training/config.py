"""Defines `TrainConfig`, the settings for one rank of the bundled training loop.

The configuration validates itself, and builds the model's spec, the network and the data set.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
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
from paramserver.worker.transport.retry import PEER_WAIT_S, TIMEOUT_S, DefaultLimit

PATIENCE_S = DefaultLimit(PEER_WAIT_S)
PRECISIONS = ("fp32", "mixed")
MODES = {"bsp": Mode.FIXED, "asp": Mode.ASP, "ssp": Mode.SSP}
EVALUATE_EVERY_MIN = 25


@dataclass(frozen=True, kw_only=True)
class TrainConfig:
    """The settings of one rank. All ranks of a run use the same values, except for `rank`, `device` and file paths."""

    servers: str
    """The server addresses, as "host:port,host:port,..."."""
    model_name: str = "digits"
    rank: int | None = 0
    """This worker's rank. With `elastic` or the mode "asp", None takes any free rank."""
    ranks: int = 1
    """The number of workers in the run. With `elastic`, it is the maximum number at any time."""
    elastic: bool = False
    """Whether workers may join and leave. A step then waits only for the current workers."""
    min_workers: int = 1
    """The minimum number of workers for a step, with `elastic`."""
    mode: str = "bsp"
    """One of MODES."""
    staleness: int = 3
    """With mode "ssp": how many steps a rank may be ahead of the slowest."""
    steps: int = 400
    """The run ends when this rank has reached this step."""
    pace_ms: float = 0.0
    """The length of a pause before each step. It emulates the computation time of a larger neural network."""
    batch: int = 64
    """The number of images per rank and step."""
    optimizer: OptimizerSpec = field(default_factory=lambda: parse_optimizer("adam"))
    seed: int = 1
    """The random seed for the initial weights and the batches."""
    network: str = "mlp"
    """One of NETWORKS."""
    hidden: tuple[int, ...] = (128, 64)
    """The sizes of the hidden layers of the "mlp" network."""
    data: str = digits.NAME
    """Either "digits" or the path of a data set."""
    test_data: str | None = None
    """The path of labelled held-out images, which replace those of `data`."""
    classes: int = digits.CLASSES
    bad_rows: OnBadRows = "refuse"
    """Whether invalid rows in the data are an error or are skipped."""
    augmentation: Augmentation = USUAL
    precision: str = "fp32"
    """The precision of the computation, one of PRECISIONS. The model's weights and gradients are always float32."""
    block_bytes: int = 16 * 1024
    """The size of a block of parameters. The default is small, so that even a small model is spread over several Raft
    groups.
    """
    log_codec: Codec = Codec.FP32
    """The encoding of the gradient sums in the servers' log. It is part of the model's spec."""
    codec: Codec | GradientCodec = Codec.FP32
    """The encoding of the gradients that this rank sends."""
    weights_codec: Codec = Codec.FP32
    """The encoding of the weights that this rank receives and computes its gradients with."""
    transport: str | None = None
    """The `transport` argument of `connect`."""
    device: str = "auto"
    session_file: Path | None = None
    """The session file. None selects a file for this cluster, model and rank in the user's state directory."""
    evaluate_every: int | None = None
    """The number of steps between evaluations. None means one epoch, but at least EVALUATE_EVERY_MIN steps."""
    connect_timeout_s: float = TIMEOUT_S
    patience_s: float = PATIENCE_S
    """How long to wait without progress before the run ends with DeadlineExceeded."""

    def validate(self) -> list[str]:
        """Return all problems with this configuration. The list is empty if it is valid."""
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
        """Return the model's spec. Raises InvalidArgument for missing data, and ValueError for too small images."""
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
            # If a gradient overflows float16, all ranks skip that step together.
            non_finite=NonFinite.SKIP if self.precision == "mixed" else NonFinite.REJECT,
        )

    def build(self, xp: Any = np) -> NeuralNetwork:
        """Build the network. Raises the same errors as `spec`."""
        if self.data == digits.NAME:  # The shape of the digits is known without loading them.
            image, classes = (digits.SIDE, digits.SIDE), self.classes
        else:
            image, classes = self._dataset.image, self._dataset.classes
        network = build(self.network, image, classes, self.hidden, xp)
        return Mixed(network, xp) if self.precision == "mixed" else network

    def load(self) -> Dataset:
        """Return the data set, which is read only once. Raises InvalidArgument."""
        return self._dataset

    @cached_property
    def _dataset(self) -> Dataset:
        return sources.load(self.data, classes=self.classes, bad_rows=self.bad_rows, test=self.test_data)

    def batches(self, data: Dataset, rank: int | None = None) -> Batches:
        """Return the batches of `rank`, which defaults to this configuration's rank."""
        return Batches(
            data,
            seed=self.seed,
            rank=rank if rank is not None else self.rank or 0,
            ranks=self.ranks,
            size=self.batch,
            augmentation=self.augmentation,
        )


def parse_optimizer(text: str, network: str = "mlp") -> OptimizerSpec:
    """Parse a name from OPTIMIZERS with an optional learning rate, such as "adam" or "adam:0.002".

    The default learning rate depends on `network`. Raises ValueError.
    """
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
