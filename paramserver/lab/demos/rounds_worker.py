"""Runs one worker of `paramserver demo --rounds`, using only the public API.

In each round, the worker takes local training steps on handwritten digits and then contributes its update. It prints
its progress as JSON lines, and leaves the run on SIGTERM.

With --replay, the program instead recomputes the weights from a list of recorded rounds. This works because a
contribution depends only on the weights, the seed, the round and the worker's rank.
"""

from __future__ import annotations

import argparse
import json
import signal
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np

import paramserver
from paramserver.model.spec import RANKS_DEFAULT
from paramserver.worker.bundled.training.config import TrainConfig
from paramserver.worker.bundled.training.evaluate import Evaluation, evaluate

MODEL = "digits-in-rounds"
LOCAL_STEPS = 50
GRACE_S = 0.5
RATE = np.float32(0.05)
CALL_S = 300.0


class Digits:
    """Trains and evaluates the bundled network on the digits data set."""

    def __init__(self, seed: int) -> None:
        self._config = TrainConfig(
            servers="127.0.0.1:1", seed=seed, rank=None, ranks=RANKS_DEFAULT, elastic=True, batch=32
        )
        self._network, self._data = self._config.build(), self._config.load()
        self._held_out = self._data.held_out_images()
        self.initial = self._network.initial(seed)
        outer = paramserver.momentum(0.7, 0.6, nesterov=True)
        self.spec = paramserver.Spec(self.initial, outer, mode=paramserver.rounds(grace=GRACE_S))

    def local_steps(self, base: paramserver.Tensors, member: int) -> dict[str, np.ndarray]:
        batches = self._config.batches(self._data, member)
        local = {name: array.copy() for name, array in base.items()}
        for step in range(base.version * LOCAL_STEPS, (base.version + 1) * LOCAL_STEPS):
            batch = batches.make(step)
            _, gradient = self._network.loss_and_gradient(local, batch.images, batch.labels)
            for name, array in gradient.items():
                local[name] -= RATE * array
        return {name: base[name] - local[name] for name in base}

    def judged(self, weights: paramserver.Tensors) -> Evaluation:
        labels = self._data.held_out.labels
        return evaluate(self._network, weights, self._held_out, labels, classes=self._data.classes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, required=True)
    what = parser.add_mutually_exclusive_group(required=True)
    what.add_argument("--servers")
    what.add_argument("--replay", type=Path)
    options = parser.parse_args()
    digits = Digits(options.seed)
    if options.replay is not None:
        rounds = json.loads(options.replay.read_text())["rounds"]
        tell("end", paramserver.replay(digits.spec, digits.initial, rounds, digits.local_steps))
        return
    leaving = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: leaving.set())
    with paramserver.connect(options.servers, timeout=CALL_S) as client:
        model = client.model(MODEL, digits.spec, initial=digits.initial)
        base = model.join()
        while not leaving.is_set():
            member = model.rank or 0
            done = model.contribute(digits.local_steps(base, member), weight=LOCAL_STEPS).result()
            base, now = done.weights, digits.judged(done.weights)
            tell("round", base, member=member, counted=done.counted, loss=now.loss, accuracy=now.accuracy)
        model.leave()
        tell("end", base)


def tell(event: str, weights: paramserver.Tensors, **more: Any) -> None:
    said = {"event": event, "time": time.monotonic(), "round": weights.version, "digest": weights.digest(), **more}
    print(json.dumps(said), flush=True)


if __name__ == "__main__":
    main()
