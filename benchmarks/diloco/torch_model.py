"""The next-character model in PyTorch, and its training loop.

paramserver and torchft run the same loop. Only the optimizer hook that performs the exchange differs.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch

from benchmarks.diloco.events import await_file, emit

CONTEXT, BATCH, HELD_OUT = 16, 64, 20_000
INNER_RATE = 2e-3
OUTER_RATE, OUTER_MOMENTUM = 0.7, 0.9


@dataclass(frozen=True, slots=True, kw_only=True)
class Work:
    """The settings of a training process, which it receives as JSON. It is worker number `place` out of `places`."""

    servers: str
    model: str
    start: str
    """The process connects once this file exists."""
    go: str
    """Training starts once this file exists."""
    breaks: str
    """If this file exists, it holds the number of a signal that the process sends itself during its next exchange."""
    place: int
    places: int
    rounds: int
    local_steps: int
    pace_s: float
    """The minimum duration of a local step."""
    options: dict[str, Any] = field(default_factory=dict)
    """The options that are specific to the system."""


def work() -> Work:
    torch.set_num_threads(1)
    torch.manual_seed(0)  # All workers start from the same weights.
    return Work(**json.loads(sys.argv[1]))


def network() -> torch.nn.Module:
    return torch.nn.Sequential(
        torch.nn.Embedding(128, 24),
        torch.nn.Flatten(),
        torch.nn.Linear(24 * CONTEXT, 256),
        torch.nn.GELU(),
        torch.nn.Linear(256, 128),
    )


def characters() -> torch.Tensor:
    return torch.frombuffer(bytearray("\n".join(topics.values()), "ascii", "replace"), dtype=torch.uint8).long()


class Training:
    def __init__(self, config: Work) -> None:
        self.config = config
        self.net = network()
        self.inner = torch.optim.AdamW(self.net.parameters(), lr=INNER_RATE)
        text = characters()
        self._training_text, self._held_out = text[:-HELD_OUT].chunk(config.places)[config.place], text[-HELD_OUT:]
        self._generator = torch.Generator().manual_seed(os.getpid())
        self._signaled = False

    def _loss_at(self, text: torch.Tensor, starts: torch.Tensor) -> torch.Tensor:
        logits = self.net(text[starts[:, None] + torch.arange(CONTEXT)])
        return torch.nn.functional.cross_entropy(logits, text[starts + CONTEXT])

    def held_out_loss(self) -> float:
        with torch.no_grad():
            return round(self._loss_at(self._held_out, torch.arange(0, HELD_OUT - CONTEXT, 10)).item(), 4)

    def signal_if_requested(self) -> None:
        """Send this process the requested signal, if any. Call this during an exchange, while other workers wait."""
        if not self._signaled and Path(self.config.breaks).exists():
            self._signaled = True
            number = int(Path(self.config.breaks).read_text())
            emit(breaking=number)
            os.kill(os.getpid(), signal.Signals(number))

    def run(self, current_round: Callable[[], int], round_details: Callable[[], dict[str, Any]]) -> None:
        """Train until the last round. `round_details` returns the system's own fields for the round that just ended."""
        while current_round() < self.config.rounds:
            for _ in range(self.config.local_steps):
                began = time.monotonic()
                self.inner.zero_grad()
                starts = torch.randint(len(self._training_text) - CONTEXT, (BATCH,), generator=self._generator)
                self._loss_at(self._training_text, starts).backward()
                time.sleep(max(0.0, began + self.config.pace_s - time.monotonic()))
                emit(step=True)
                self.inner.step()  # The system's hook performs the exchange here.
            emit(round=current_round(), **round_details())
        emit(end=True, loss=self.held_out_loss())


def begin(config: Work) -> None:
    emit(ready=config.place)
    await_file(config.go)
