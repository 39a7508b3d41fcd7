"""The next-character model in PyTorch, and the loop in which each system's DiLoCo trains it.

Invariant: both systems run this same loop; only the optimizer's hook is theirs. Must not know: which system it is.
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

from benchmarks.diloco.events import await_file, tell

CONTEXT, BATCH, UNSEEN = 16, 64, 20_000
INNER_RATE = 2e-3
OUTER_RATE, OUTER_MOMENTUM = 0.7, 0.9


@dataclass(frozen=True, slots=True, kw_only=True)
class Work:
    """What a training process gets, as JSON."""

    servers: str
    model: str
    start: str
    """A file: connect when it exists."""
    go: str
    """A file: begin when it is there."""
    breaks: str
    """A file with the number of a signal, which the process sends itself in its next exchange."""
    place: int
    places: int
    rounds: int
    local_steps: int
    pace_s: float
    """The least time of a local step."""
    options: dict[str, Any] = field(default_factory=dict)
    """Of the system's own."""


def work() -> Work:
    torch.set_num_threads(1)
    torch.manual_seed(0)  # the same first weights everywhere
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
    def __init__(self, given: Work) -> None:
        self.given = given
        self.net = network()
        self.inner = torch.optim.AdamW(self.net.parameters(), lr=INNER_RATE)
        text = characters()
        self._seen, self._unseen = text[:-UNSEEN].chunk(given.places)[given.place], text[-UNSEEN:]
        self._draw = torch.Generator().manual_seed(os.getpid())
        self._broken = False

    def _loss_at(self, text: torch.Tensor, starts: torch.Tensor) -> torch.Tensor:
        found = self.net(text[starts[:, None] + torch.arange(CONTEXT)])
        return torch.nn.functional.cross_entropy(found, text[starts + CONTEXT])

    def unseen_loss(self) -> float:
        with torch.no_grad():
            return round(self._loss_at(self._unseen, torch.arange(0, UNSEEN - CONTEXT, 10)).item(), 4)

    def break_if_told(self) -> None:
        """To be called in an exchange, while others wait for this process."""
        if not self._broken and Path(self.given.breaks).exists():
            self._broken = True
            number = int(Path(self.given.breaks).read_text())
            tell(breaking=number)
            os.kill(os.getpid(), signal.Signals(number))

    def run(self, round_now: Callable[[], int], about: Callable[[], dict[str, Any]]) -> None:
        """Until so many rounds are made. `about`: what the system says of the round that has ended."""
        while round_now() < self.given.rounds:
            for _ in range(self.given.local_steps):
                began = time.monotonic()
                self.inner.zero_grad()
                starts = torch.randint(len(self._seen) - CONTEXT, (BATCH,), generator=self._draw)
                self._loss_at(self._seen, starts).backward()
                time.sleep(max(0.0, began + self.given.pace_s - time.monotonic()))
                tell(step=True)
                self.inner.step()  # the system's hook exchanges in it
            tell(round=round_now(), **about())
        tell(end=True, loss=self.unseen_loss())


def begin(given: Work) -> None:
    tell(ready=given.place)
    await_file(given.go)
