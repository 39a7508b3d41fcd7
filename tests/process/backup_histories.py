"""A seeded history of training steps and edits of rows in every mode, with the state after each of them."""

import random
from typing import NamedTuple

import numpy as np

import paramserver
from paramserver.admin import status
from paramserver.model import clocks
from paramserver.worker.checkpoint import files
from paramserver.worker.push.row_step import RowStep

MODES = {
    "fixed": None,
    "elastic": paramserver.bsp(elastic=True),
    "rounds": paramserver.rounds(),
    "asp": paramserver.asp(),
    "ssp": paramserver.ssp(1),
}
ASYNCHRONOUS, WITH_TABLES = ("asp", "ssp"), ("fixed", "elastic", "asp", "ssp")
ELEMENTS, KEYS, DIM = 6 * 1024, 300, 4
TABLE = paramserver.table(DIM, paramserver.adagrad(0.1), max_rows=4000, buckets=16, admit_after=2, expire_after_steps=3)
STEP, WRITE, DELETE = "step", "write", "delete"


class State(NamedTuple):
    """`optimizer` is separate, because a checkpoint of half a step has parts of the next step's optimizer state."""

    step: int
    weights: bytes
    rows: list
    optimizer: list


def state_of(checkpoint) -> State:
    rows = [dict(table.digests) for table in checkpoint.tables]
    optimizer = [array.tobytes() for array in (*checkpoint.slots, checkpoint.scalars)]
    return State(checkpoint.step, checkpoint.weights.tobytes(), rows, optimizer)


class Job:
    """The workers of one model. Its ranks take turns, so that every run of a history is bit-identical."""

    def __init__(self, client, name, seed):
        self.client, self.name, self._seed = client, name, seed
        initial = {"w": np.ones(ELEMENTS, np.float32)}
        options = {"optimizer": paramserver.adam(0.1), "initial": initial, "block_bytes": 4096}
        if MODES[name] is not None:
            options["mode"] = MODES[name]
        if name == "rounds":
            self.ranks = [client.model(name, initial, **options)]
            self.ranks[0].join()
        else:
            count = 2 if name in ASYNCHRONOUS else 1
            options |= {"tables": {"t": TABLE}, "ranks": count}
            self.ranks = [client.model(name, initial, rank=rank, **options) for rank in range(count)]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        for rank in self.ranks:
            rank.close()

    def start_step(self, tick):
        draw, model = np.random.default_rng([self._seed, tick]), min(self.ranks, key=lambda rank: rank.step)
        gradient = {"w": draw.normal(size=ELEMENTS)}
        if self.name == "rounds":
            return model.contribute(gradient)
        return model.push_pull(gradient, rows={"t": (draw.integers(KEYS, size=200), draw.normal(size=(200, DIM)))})

    def run(self, tick, kind):
        draw = np.random.default_rng([self._seed, tick])
        keys = draw.choice(KEYS, size=draw.choice([1, 60]), replace=False)
        if kind == STEP:
            self.start_step(tick).result()
        elif self.name in WITH_TABLES and kind == WRITE:
            self.ranks[0].tables["t"].write(keys, draw.normal(size=(len(keys), DIM)).astype(np.float32))
        elif self.name in WITH_TABLES:
            self.ranks[0].tables["t"].delete(keys)

    def die_in_step(self, tick, cluster, monkeypatch):
        """Send a step to only one data group, and close the workers."""
        model, next_frame = self.client.describe(self.name).model, RowStep.next_frame

        def rows_version():
            blocks = status.block_states(cluster.statuses(blocks=True), model)
            return max(replicas[1].version for (_, block), replicas in blocks.items() if block >= ELEMENTS // 1024)

        before = rows_version()
        with monkeypatch.context() as patch:
            patch.setattr(RowStep, "next_frame", lambda self: None if self._number else next_frame(self))
            self.start_step(tick)
            cluster.wait_for(lambda: rows_version() > before, "half a step", 100)
            self.close()


class History:
    """`kinds[tick]` is what every model does at a tick, and `states[name][tick]` is its state before that."""

    def __init__(self, seed, scratch):
        draw = random.Random(seed)

        def some_ticks():
            return draw.sample([STEP, STEP, draw.choice([WRITE, DELETE])], 3)

        self.seed, self._scratch = seed, scratch
        self.kinds = [STEP, STEP, *some_ticks(), WRITE, *some_ticks(), STEP, *some_ticks(), STEP]
        self.write_tick, self.death_tick = 5, 9
        self.states = {name: [] for name in MODES}

    def current(self, job) -> State:
        job.client.save(job.name, path := self._scratch / "current.npz")
        return state_of(files.read(path))

    def record(self, job):
        self.states[job.name].append(self.current(job))

    def tick_of(self, checkpoint) -> int:
        """Return the tick at which training resumes. Fail unless the checkpoint is a state of this history."""
        found, name = state_of(checkpoint), checkpoint.spec.name
        ticks = [tick for tick, state in enumerate(self.states[name]) if state.step == found.step]
        dense = [clocks.in_scalars(checkpoint.spec, tuple(row)) for row in checkpoint.scalars]
        if len(different := {*dense, *checkpoint.part_clocks}) > 1:
            assert sorted(map(sum, different)) == [found.step, found.step + 1], f"{name} has the clocks {different}"
            return ticks[-1]  # This is half a push, and the result of training shows whether it is the right one.
        same = [tick for tick in ticks if self.states[name][tick][:3] == found[:3]]
        assert same, f"{name} never had this state at step {found.step}"
        return same[-1]

    def resume(self, client, checkpoint):
        """Continue a restored model for a few ticks, and compare it with the original."""
        name, start = checkpoint.spec.name, self.tick_of(checkpoint)
        end = min(start + 3, len(self.kinds))
        with Job(client, name, self.seed) as job:
            for tick in range(start, end):
                job.run(tick, self.kinds[tick])
            assert self.current(job) == self.states[name][end], f"{name}, resumed at step {checkpoint.step}"
