"""Four worker processes that train the bundled MLP on digits in a given mode."""

from __future__ import annotations

import contextlib
import multiprocessing
import random
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from itertools import count
from multiprocessing.synchronize import Barrier

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster
from paramserver.worker.bundled.training.config import TrainConfig
from paramserver.worker.bundled.training.evaluate import evaluate

WORKERS, BATCH, SLOWDOWN = 4, 64, 5
MODES = {"BSP": paramserver.bsp(), "ASP": paramserver.asp(), "SSP(3)": paramserver.ssp(3)}
WARM_UP_S = 1.0
TIMEOUT_S = 120.0


@dataclass(frozen=True)
class Job:
    """One training run, which ends after `steps` per worker or `seconds` after the warm-up.

    Each worker sleeps until its step has taken `compute_ms`. `straggler` selects the slow worker: "fixed" for the last
    one, "random" for a new choice in each step, or "none".
    """

    mode: str
    seed: int = 1
    steps: int = 10**9
    seconds: float = 3600.0
    compute_ms: float = 0.0
    straggler: str = "none"

    def compute_s(self, rank: int, step: int) -> float:
        slow = {"none": None, "fixed": WORKERS - 1, "random": random.Random(f"{self.seed}/{step}").randrange(WORKERS)}
        return self.compute_ms / 1000 * (SLOWDOWN if rank == slow[self.straggler] else 1)


@dataclass(frozen=True)
class Outcome:
    """The steps that all workers completed after the warm-up, and the accuracy of the final weights."""

    timed_steps: int
    accuracy: float


class Team:
    def __init__(self, servers: str, pool: ProcessPoolExecutor) -> None:
        self._servers = servers
        self._pool = pool
        self._names = (f"modes {number}" for number in count())

    def run(self, job: Job) -> Outcome:
        name = next(self._names)
        running = [self._pool.submit(_work, self._servers, name, rank, job) for rank in range(WORKERS)]
        timed_steps = sum(one.result() for one in running)
        config = TrainConfig(servers=self._servers)
        data = config.load()
        with paramserver.connect(self._servers, timeout=TIMEOUT_S) as client:
            weights = client.model(name).pull(consistency=paramserver.LINEARIZABLE)
            client.delete(name, force=True)
        held_out = data.held_out
        result = evaluate(
            config.build(), weights, held_out.pixels, held_out.labels, classes=data.classes, prepare=data.prepared
        )
        return Outcome(timed_steps, result.accuracy)


@contextlib.contextmanager
def team() -> Iterator[Team]:
    context = multiprocessing.get_context("spawn")
    barrier = context.Barrier(WORKERS)
    with Cluster() as cluster, ProcessPoolExecutor(WORKERS, context, _store_barrier, (barrier,)) as pool:
        yield Team(cluster.endpoints, pool)


_barriers: list[Barrier] = []


def _store_barrier(barrier: Barrier) -> None:
    _barriers.append(barrier)


def _work(servers: str, name: str, rank: int, job: Job) -> int:
    """Train as one worker, and return the number of steps that it completed after the warm-up."""
    config = TrainConfig(servers=servers, rank=rank, ranks=WORKERS, seed=job.seed, batch=BATCH)
    network, batches = config.build(), config.batches(config.load())
    initial, timed_steps = network.initial(job.seed), 0
    with paramserver.connect(servers, timeout=TIMEOUT_S) as client:
        options = {"optimizer": config.optimizer, "mode": MODES[job.mode], "ranks": WORKERS, "initial": initial}
        model = client.model(name, initial, rank=rank, param_groups=[], **options)
        weights = model.pull()
        _barriers[0].wait(TIMEOUT_S)
        start = time.monotonic() + WARM_UP_S
        for step in model.steps(job.steps):
            computed = time.monotonic() + job.compute_s(rank, step)
            batch = batches.make(step)
            _, gradient = network.loss_and_gradient(weights, batch.images, batch.labels)
            time.sleep(max(0.0, computed - time.monotonic()))
            if (left_s := start + job.seconds - time.monotonic()) <= 0:
                break
            rate = config.optimizer.learning_rate * (1 - step / job.steps)
            try:
                weights = model.push_pull(gradient, hyperparameters={"lr": rate}, timeout=left_s).result()
            except errors.DeadlineExceeded:
                break
            timed_steps += time.monotonic() > start
    if job.steps < Job.steps and model.step < job.steps:
        raise TimeoutError(f"rank {rank} made {model.step} of {job.steps} steps")
    return timed_steps
