"""A seeded history of training steps and edits of rows in every mode, with the state after each of them.

The unit of a history is a tick, which is one step or one edit. The tests with real processes also use this module.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import paramserver
from paramserver.consensus.simulation.errors import Violated
from paramserver.model import clocks
from paramserver.worker.api.client.client import Client
from paramserver.worker.checkpoint import files, tables
from paramserver.worker.checkpoint.contents import Checkpoint
from paramserver.worker.checkpoint.tables import SavedTable
from paramserver.worker.concurrency.futures import Future

MODES = {
    "fixed": None,
    "elastic": paramserver.bsp(elastic=True),
    "rounds": paramserver.rounds(),
    "asp": paramserver.asp(),
    "ssp": paramserver.ssp(1),
}
ASYNCHRONOUS, WITH_TABLES = ("asp", "ssp"), ("fixed", "elastic", "asp", "ssp")
BLOCKS, BLOCK_ELEMENTS, KEYS, ROWS, DIM = 3, 1024, 60, 40, 4
ELEMENTS = BLOCKS * BLOCK_ELEMENTS
TABLE = paramserver.table(DIM, paramserver.adagrad(0.1), max_rows=800, buckets=16, admit_after=2, expire_after_steps=3)
STEP, WRITE, DELETE = "step", "write", "delete"
RESUMED_TICKS = 2
"""A restored model trains this many ticks beyond the last tick of its step."""


class State(NamedTuple):
    """`optimizer` is separate, because a checkpoint of half a step has parts of the next step's optimizer state."""

    step: int
    weights: bytes
    rows: list[dict[str, str]]
    optimizer: list[bytes]
    by_key: dict[int, bytes]
    """Each row with its optimizer state."""


def _rows_by_key(table: SavedTable) -> dict[int, bytes]:
    columns = {name: column.read(0, len(column)) for name, column in table.columns.items() if name != tables.COUNTS}
    keys = columns[tables.KEYS].tolist()
    return {key: b"".join(column[at].tobytes() for column in columns.values()) for at, key in enumerate(keys)}


def _is_between(found: State, before: State, after: State) -> bool:
    """Return whether each row is in one of the two states."""
    keys = found.by_key.keys() | before.by_key.keys() | after.by_key.keys()
    rows_match = all(found.by_key.get(key) in (before.by_key.get(key), after.by_key.get(key)) for key in keys)
    return rows_match and found.weights == before.weights


def state_of(checkpoint: Checkpoint) -> State:
    rows = [dict(table.digests) for table in checkpoint.tables]
    optimizer = [array.tobytes() for array in (*checkpoint.slots, checkpoint.scalars)]
    by_key = _rows_by_key(checkpoint.tables[0]) if checkpoint.tables else {}
    return State(checkpoint.step, checkpoint.weights.tobytes(), rows, optimizer, by_key)


def _clocks_of(checkpoint: Checkpoint) -> set[clocks.Clocks]:
    dense = [clocks.in_scalars(checkpoint.spec, tuple(row)) for row in checkpoint.scalars]
    return {*dense, *checkpoint.part_clocks}


def has_half_a_push(checkpoint: Checkpoint) -> bool:
    return len(_clocks_of(checkpoint)) > 1


class Job:
    """The workers of the model that is named after its mode. Its ranks take turns, so that it is deterministic."""

    def __init__(self, client: Client, name: str, seed: int) -> None:
        self.client, self.name, self._seed = client, name, seed
        initial = {"w": np.ones(ELEMENTS, np.float32)}
        options: dict[str, Any] = {"optimizer": paramserver.adam(0.1), "initial": initial, "mode": MODES[name]}
        options["block_bytes"] = BLOCK_ELEMENTS * initial["w"].itemsize
        if name == "rounds":
            self.ranks = [client.model(name, initial, **options)]
            self.ranks[0].join()
        else:
            count = 2 if name in ASYNCHRONOUS else 1
            options |= {"tables": {"t": TABLE}, "ranks": count}
            self.ranks = [client.model(name, initial, rank=rank, **options) for rank in range(count)]

    def __enter__(self) -> Job:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        for rank in self.ranks:
            rank.close()

    def start_step(self, tick: int) -> Future[Any]:
        draw, model = np.random.default_rng([self._seed, tick]), min(self.ranks, key=lambda rank: rank.step)
        gradient = {"w": draw.normal(size=ELEMENTS)}
        if self.name == "rounds":
            return model.contribute(gradient)
        return model.push_pull(gradient, rows={"t": (draw.integers(KEYS, size=ROWS), draw.normal(size=(ROWS, DIM)))})

    def run(self, tick: int, kind: str) -> None:
        draw = np.random.default_rng([self._seed, tick])
        keys = draw.choice(KEYS, size=draw.choice([1, KEYS // 5]), replace=False)
        if kind == STEP:
            self.start_step(tick).result()
        elif self.name in WITH_TABLES and kind == WRITE:
            self.ranks[0].tables["t"].write(keys, draw.normal(size=(len(keys), DIM)).astype(np.float32))
        elif self.name in WITH_TABLES:
            self.ranks[0].tables["t"].delete(keys)


class History:
    """`kinds[tick]` is what every model does at a tick, and `states[name][tick]` is its state before that."""

    def __init__(self, seed: int, kinds: Sequence[str], scratch: Path) -> None:
        self.seed, self.kinds, self._scratch = seed, kinds, scratch
        self.states: dict[str, dict[int, State]] = defaultdict(dict)

    def current(self, job: Job) -> State:
        job.client.save(job.name, path := self._scratch / "current.npz")
        return state_of(files.read(path))

    def record(self, job: Job, tick: int) -> None:
        self.states[job.name][tick] = self.current(job)

    def step_at(self, tick: int) -> int:
        return self.kinds[:tick].count(STEP)

    def ticks_at(self, step: int) -> list[int]:
        if ticks := [tick for tick in range(len(self.kinds) + 1) if self.step_at(tick) == step]:
            return ticks
        raise Violated(f"the history never reached step {step}")

    def resumed_until(self, step: int) -> int:
        return min(self.ticks_at(step)[-1] + RESUMED_TICKS, len(self.kinds))

    def tick_of(self, checkpoint: Checkpoint, *, half_edit: bool = False) -> int:
        """Return the tick at which training resumes. Raise `Violated` unless the history has the checkpoint's state.

        With `half_edit`, the checkpoint may have a part of one edit, as a running cluster does.
        """
        found, name, ticks = state_of(checkpoint), checkpoint.spec.name, self.ticks_at(checkpoint.step)
        if len(different := _clocks_of(checkpoint)) > 1:
            if sorted(map(sum, different)) != [found.step, found.step + 1]:
                raise Violated(f"{name} has the clocks {different} at step {found.step}")
            return ticks[-1]  # This is half a push, and the result of training shows whether it is the right one.
        states = self.states[name]
        same = [tick for tick in ticks if states[tick][:3] == found[:3]]
        if half_edit and not same:
            same = [tick for tick in ticks[:-1] if _is_between(found, states[tick], states[tick + 1])]
        if same:
            return same[-1]
        raise Violated(f"{name} never had this state at step {found.step}")

    def resume(self, client: Client, checkpoint: Checkpoint) -> None:
        """Continue a restored model for a few ticks, and compare it with the original."""
        name, end = checkpoint.spec.name, self.resumed_until(checkpoint.step)
        with Job(client, name, self.seed) as job:
            for tick in range(self.tick_of(checkpoint, half_edit=True), end):
                job.run(tick, self.kinds[tick])
            if self.current(job) != self.states[name][end]:
                raise Violated(f"{name} differs from the history after it resumed at step {checkpoint.step}")

    def resume_mixed(self, client: Client, checkpoint: Checkpoint) -> None:
        """Check that a restored model with mixed steps can be trained."""
        with Job(client, checkpoint.spec.name, self.seed) as job:
            for tick in range(RESUMED_TICKS):
                job.run(tick, STEP)
            if (step := self.current(job).step) != checkpoint.step + RESUMED_TICKS:
                raise Violated(f"{job.name} trained {RESUMED_TICKS} steps from step {checkpoint.step} to {step}")
