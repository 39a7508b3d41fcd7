"""A training script with state of its own, and a way to kill it at any point of a simulated run."""

import math
from types import SimpleNamespace

import numpy as np

import paramserver
from paramserver.lab.simulation.unattended.programs import sleep

INITIAL = {"w": np.zeros(3 * 1024, np.float32)}
ONES = {"w": np.ones(3 * 1024, np.float32)}
LOSSES = [5, 4, 4.5, 4.6, 3, 3.5, 3.6, 3.7, 3.8, 3.9]
"""A patience of two ends training after step 3, and a patience of three after step 7."""


class Killed(BaseException):
    pass


def opened(client, name, rank=0, ranks=1, **options):
    options = {"optimizer": paramserver.sgd(0.1), "block_bytes": 4096} | options
    return client.model(name, initial=INITIAL, rank=rank, ranks=ranks, **options)


class Schedule:
    def __init__(self):
        self.rate = 1.0

    def state_dict(self):
        return {"rate": self.rate}

    def load_state_dict(self, state):
        self.rate = state["rate"]


def script(model, reach, *, patience=2, width=8, gathers_decision=False):
    """Train until the loss stops improving. `reach` is called between any two statements."""
    rng, hidden, schedule = np.random.default_rng(model.rank), np.zeros(width, np.float32), Schedule()
    progress = SimpleNamespace(best=math.inf, bad=0, losses=[])
    model.track(rng=rng, hidden=hidden, schedule=schedule, progress=progress)
    weights = model.pull()
    for step in model.steps(len(LOSSES)):
        reach()
        hidden[...] = np.tanh(hidden + weights["w"][0] + rng.normal(size=width))
        sleep(0.02)
        reach()
        pushed = model.push_pull({"w": np.resize(hidden, 3 * 1024) * schedule.rate})
        reach()
        weights = pushed.result()
        schedule.rate *= 0.9
        reach()
        loss = float(np.mean(model.gather(LOSSES[step] + hidden[0] / 100, step=step)))
        progress.losses.append(loss)
        progress.best, progress.bad = min(loss, progress.best), 0 if loss < progress.best else progress.bad + 1
        reach()
        stops = progress.bad >= patience
        if any(model.gather(stops and not model.rank, step=step)) if gathers_decision else stops:
            break
    reach()
    return model.step, model.pull()["w"].tobytes(), hidden.tobytes(), rng.random(), progress, schedule.rate


def worker(cluster, name, rank, train, *, kill_at=None, model=None, **options):
    """Run `train`, kill its client at the given call of `reach`, and run it again."""
    calls = 0

    def reach():
        nonlocal calls
        calls += 1
        if calls == kill_at:
            client.kill()
            raise Killed

    while True:
        client = cluster.connect()
        try:
            handle = opened(client, name, rank, **model or {})
            result = train(handle, reach, **options)
            handle.close()
            return result
        except Killed:
            sleep(11)  # The lease expires.


def job(cluster, name, *, kill_at=None, train=script, model=None, **options):
    """Run two ranks, and kill rank 0."""
    model = {"ranks": 2, "max_grad_norm": 5.0} | (model or {})

    def run(rank):
        return worker(cluster, name, rank, train, kill_at=None if rank else kill_at, model=model, **options)

    return cluster.together(run, range(2))
