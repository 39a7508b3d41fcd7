"""The settings that the benchmark passes to the training script."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

WORKERS = 2
MODEL = "gpt"
LAYERS, HEADS, WIDTH, CONTEXT = 2, 4, 128, 64
BATCH, ACCUMULATION = 4, 2
RATE, BETAS, WEIGHT_DECAY, MAX_GRAD_NORM = 3e-4, (0.9, 0.95), 0.1, 1.0
HOSTS, MBIT = 4, 300
EMULATED_MB, EMULATED_COMPUTE_S = 9, 1.0
"""Sending the emulated model takes a quarter of its compute time. A model below 8 MiB would have too few blocks."""


@dataclass(frozen=True)
class Settings:
    """One training run. The system "run" is DDP with `Run`. With `shuffle`, every epoch has a new order. `interval`
    is the `every` of `Run`, or 0 for its default. `network` is the small GPT-2 or the emulated model."""

    system: Literal["paramserver", "run"]
    steps: int
    dropout: float = 0.0
    shuffle: bool = False
    interval: int = 0
    workers: int = WORKERS
    network: Literal["gpt", "emulated"] = "gpt"
