"""Trains a table that is too small through the public API, while servers are killed (T14 full-tables).

Each rank grows the table whenever a step fails, and opens the model again. The result must be bit-identical to that of
a second model, whose table is large from the start.
"""

import random
from collections import Counter
from contextlib import closing
from dataclasses import dataclass

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.worker.api.model.model import components
from tests.process.every_group import divide_all_tables
from tests.simulation.api.cluster import SimulatedCluster

STEPS, DIM, KEYS_PER_STEP, DENSE_ELEMENTS = 8, 48, 40, 2500
KEYS = np.arange(KEYS_PER_STEP * STEPS)
LARGE_ROWS, SMALL_BLOCK_BYTES = 4000, 4096


@dataclass
class Job:
    seed: int
    mode: str
    ranks: int = 1
    groups: int = 3
    has_dense: bool = True
    has_small_blocks: bool = False
    """Whether the rows of a step need several log entries."""
    clips: bool = False
    rules: tuple[tuple[str, int], ...] = ()

    @classmethod
    def drawn(cls, seed):
        source = random.Random(seed)
        job = cls(seed, ("bsp", "asp", "elastic", "ssp")[seed % 4], source.choice((1, 1, 3)), source.choice((1, 3)))
        job.has_dense, job.has_small_blocks = source.random() < 0.7, source.random() < 0.4
        job.clips = job.is_synchronous and source.random() < 0.5
        if job.has_one_order:
            job.rules = source.choice(((), (), (("admit_after", 2),), (("expire_after_steps", 3),)))
        return job

    @property
    def is_synchronous(self):
        return self.mode in ("bsp", "elastic")

    @property
    def has_one_order(self):
        """Otherwise, only integer gradients and SGD give the same result in every order of the pushes."""
        return self.is_synchronous or self.ranks == 1

    @property
    def reads_weights(self):
        """An asynchronous rank can repeat a gradient of the weights only if no block has applied its push (Y2)."""
        return self.is_synchronous or (self.ranks == self.groups == 1 and not self.has_small_blocks)

    def open(self, client, name, max_rows, rank):
        optimizer = paramserver.adam(0.1) if self.has_one_order else paramserver.sgd(1.0)
        table = paramserver.table(DIM, optimizer, max_rows=max_rows, buckets=8, init_scale=0, **dict(self.rules))
        modes = {
            "bsp": paramserver.bsp(),
            "elastic": paramserver.bsp(elastic=True, min_workers=self.ranks),
            "asp": paramserver.asp(),
            "ssp": paramserver.ssp(1),
        }
        options = {"mode": modes[self.mode], "reduction": paramserver.Reduction.SUM, "rank": rank, "ranks": self.ranks}
        if self.has_dense:
            options |= {"initial": {"w": np.zeros(DENSE_ELEMENTS, np.float32)}, "optimizer": optimizer}
        if self.has_small_blocks:
            options["block_bytes"] = SMALL_BLOCK_BYTES
        if self.clips:
            options["max_grad_norm"] = 1.0
        roomy = paramserver.table(1, optimizer, max_rows=LARGE_ROWS, buckets=8, init_scale=0)
        return client.model(name, tables={"roomy": roomy, "tight": table}, **options)

    def train(self, model):
        while (step := model.step) < STEPS:
            source = np.random.default_rng((self.seed, model.rank, step))
            keys = source.choice(KEYS[: KEYS_PER_STEP * (step + 1)], KEYS_PER_STEP)
            rows = source.integers(1, 9, (len(keys), DIM)).astype(np.float32)
            dense = {"w": source.integers(1, 9, DENSE_ELEMENTS).astype(np.float32)} if self.has_dense else None
            if self.reads_weights:
                rows += model.tables["tight"].lookup(keys) + model.tables["roomy"].lookup(keys)
            if self.reads_weights and self.has_dense:
                rows += model.pull()["w"][:DIM]
            position = None if self.mode == "elastic" else step + 1
            model.push(dense, rows={"roomy": (keys, rows[:, :1]), "tight": (keys, rows)}, position=position).result()

    def result(self, client, name):
        with client.model(name) as model:
            rows = model.tables.lookup(dict.fromkeys(("roomy", "tight"), KEYS), consistency=paramserver.LINEARIZABLE)
            dense = [model.pull(consistency=paramserver.LINEARIZABLE)["w"]] if self.has_dense else []
            return [one.tobytes() for one in (*rows.values(), *dense)]

    def expected(self, cluster):
        def work(rank):
            with self.open(cluster.connect(), "large", LARGE_ROWS, rank) as model:
                self.train(model)

        cluster.together(work, range(self.ranks))
        return self.result(cluster.connect(), "large")


def is_half_applied(client, model):
    """Return whether only some blocks have the rank's failed step."""
    sleep(0.1)  # The other groups may still be applying it.
    with client.model(model.spec.name) as reader:
        states = client.run(components(reader).handle.reader.block_states()).values()
    return len({one.clocks[model.rank] if one.clocks else one.version for one in states}) > 1


def run_job(seed):
    """Return the counts of the cases that the seed has reached."""
    job, source, counts = Job.drawn(seed), random.Random(f"faults {seed}"), Counter()

    def work(rank):
        client, max_rows = cluster.connect(), 8
        while True:
            with job.open(client, "small", max_rows, rank) as model:
                try:
                    job.train(model)
                    return
                except errors.TableFull:
                    counts["full"] += 1
                    counts["half a step"] += is_half_applied(client, model)
            larger = model.spec.tables[1].max_rows * source.choice((2, 4))
            if source.random() < 0.5:
                client.grow("small", {"tight": larger})
            else:
                max_rows = larger

    def kill_servers():
        while not counts["finished"]:
            sleep(source.uniform(0, 0.3))
            (victim := source.choice(cluster.machines)).kill("the test")
            sleep(source.uniform(0.1, 2))
            victim.start()
            sleep(source.uniform(0.5, 2))

    def compare():
        expected, killer = job.expected(cluster), cluster.start_thread(kill_servers)
        cluster.together(work, range(job.ranks))
        counts["finished"] += 1
        killer.result()
        assert job.result(cluster.connect(), "small") == expected, f"the result differs: {job}"

    with pytest.MonkeyPatch.context() as patch, closing(SimulatedCluster(nodes=3, groups=job.groups)) as cluster:
        divide_all_tables(patch.setattr)
        cluster.run(cluster.start)
        cluster.run(compare)
    return counts
