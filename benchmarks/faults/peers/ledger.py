"""The step loop of a drill's worker, and the record that it writes.

Each step sleeps to simulate computation, and then pushes an increment to one counter in every block. The final counters
show how many acknowledged pushes were lost or duplicated. The record has one JSON object per line, and `time` is in
seconds of CLOCK_MONOTONIC:

    {"event": "begin", "time": 1.0, "step": 0}
    {"event": "step",  "time": 1.1, "step": 0}                  acknowledged
    {"event": "error", "time": 1.2, "step": 1, "what": "ConnectionError: ..."}
    {"event": "final", "time": 9.0, "counts": {"0": [57, 57, 57, 57]}}

Each line is a single write, so the record survives SIGKILL. A restarted worker resumes after its last acknowledged
step. This module uses only the standard library, because peers import it in their own environments.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

BLOCKS = 4
COMPUTE_S = 0.004
"""The simulated computation time between two pushes."""
BETWEEN_TRIES_S = 0.05
CHECKPOINT_EVERY = 100
"""The number of steps between checkpoints, for systems that write them."""
WHAT_CHARACTERS_MAX = 200


class OutcomeUnknown(Exception):
    """A push may or may not have been applied. Used for libraries that have no exception for this case."""


class Ledger:
    """The record and step loop of one worker. The drill is over once the file `stop` exists."""

    def __init__(self, record: Path, stop: Path) -> None:
        self._stop = stop
        self.next_step = first_unacknowledged(record)
        self._file = os.open(record, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)

    @property
    def over(self) -> bool:
        return self._stop.exists()

    def write(self, event: str, **extra: Any) -> None:
        line = json.dumps({"event": event, "time": time.monotonic(), **extra}) + "\n"
        os.write(self._file, line.encode())

    def error(self, step: int, error: BaseException) -> None:
        """Record the error's type and the first line of its message."""
        line = str(error).strip().partition("\n")[0]
        message = line if isinstance(error, OutcomeUnknown) else f"{type(error).__name__}: {line}"
        self.write("error", step=step, what=message[:WHAT_CHARACTERS_MAX])

    def final(self, counts: dict[int, Sequence[float]]) -> None:
        """Record the final counters. `counts` maps each rank to its counter in every block."""
        self.write("final", counts={str(rank): [int(one) for one in counters] for rank, counters in counts.items()})

    def steps(self) -> Iterator[int]:
        """Yield step numbers until the drill is over. Requesting the next step records the previous one as
        acknowledged.
        """
        while not self.over:
            time.sleep(COMPUTE_S)
            step = self.next_step
            self.write("begin", step=step)
            yield step
            self.write("step", step=step)
            self.next_step += 1

    def insist(self, push: Callable[[int], object], retriable: type[Exception]) -> None:
        """Push steps until the drill is over. Record each failed push, and retry it."""
        for step in self.steps():
            while True:
                try:
                    push(step)
                    break
                except retriable as error:
                    self.error(step, error)
                    time.sleep(BETWEEN_TRIES_S)
                if self.over:
                    return


def read(record: Path) -> list[dict[str, Any]]:
    """Return the recorded events, ignoring a last line that a kill has truncated."""
    try:
        lines = record.read_bytes().split(b"\n")[:-1]
    except FileNotFoundError:
        return []
    return [json.loads(line) for line in lines]


def first_unacknowledged(record: Path) -> int:
    return max((line["step"] for line in read(record) if line["event"] == "step"), default=-1) + 1
