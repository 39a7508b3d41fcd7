"""A worker process that trains `text_model` in DiLoCo rounds, in synchronous steps, or alone.

    python -m benchmarks.diloco.member SERVERS MODEL '{"exchange": "rounds", "steps": 3000, ...}'

Its computation depends only on its weights, the seed, its index and the step.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import paramserver
from benchmarks.diloco.events import await_file, emit
from benchmarks.diloco.text_model import (
    INNER_RATE,
    Adam,
    Text,
    Weights,
    initial_weights,
    loss_and_gradient,
)

WORKERS = 4
LOCAL_STEPS = 50
WAIT_S = 600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Work:
    """The worker's settings, which it receives as JSON."""

    go: str
    """Training starts once this file exists."""
    steps: int
    seed: int = 0
    place: int = 0
    """The worker's index, which selects its part of the text. With rounds, the model assigns the index instead."""
    parts: int = WORKERS
    """The number of parts that the text is split into. With 1, every worker samples from the entire text."""
    exchange: str = "rounds"
    """One of "rounds" (DiLoCo), "steps" (push a gradient in every step) and "alone" (no servers)."""
    rate: float = INNER_RATE
    """Adam's learning rate, on the worker or on the servers."""
    codec: str = "fp32"
    grace_s: float = 10.0
    pace_s: float = 0.0
    """The minimum duration of a round. If it is set, each contribution also waits for the file `{go}.{round}`."""
    joins: str = "first"
    """With "first", the worker joins before it reports that it is ready. With "later", it joins when training
    starts.
    """
    leaves_at: int | None = None
    """The worker leaves before this round."""
    report_every: int = 0
    """The number of steps between loss reports, or 0 for no reports."""

    def reports_at(self, steps: int) -> bool:
        return bool(self.report_every) and steps % self.report_every == 0


def alone(work: Work) -> Weights:
    text, weights, inner = Text(work.seed, work.place, work.parts), initial_weights(work.seed), Adam(work.rate)
    for step in range(work.steps):
        inner.step(weights, loss_and_gradient(weights, *text.batch(step))[1])
    return weights


def in_steps(client: paramserver.Client, name: str, work: Work) -> Weights:
    initial, adam = initial_weights(work.seed), paramserver.adam(work.rate)
    model = client.model(
        name, initial, optimizer=adam, ranks=WORKERS, rank=work.place, initial=initial, codec=work.codec
    )
    weights, text = model.pull(), Text(work.seed, work.place, work.parts)
    ready(work)
    for step in range(work.steps):
        weights = model.push_pull(loss_and_gradient(weights, *text.batch(step))[1]).result(timeout=WAIT_S)
        if work.reports_at(step + 1):
            emit(step=step + 1, loss=text.held_out_loss(weights))
    return weights


def in_rounds(client: paramserver.Client, name: str, work: Work) -> Weights:
    initial, outer = initial_weights(work.seed), paramserver.momentum(0.7, 0.9, nesterov=True)
    mode = paramserver.rounds(grace=work.grace_s)
    model = client.model(name, initial, optimizer=outer, mode=mode, initial=initial, codec=work.codec)
    if work.joins == "later":
        ready(work)
        weights = model.join()
    else:
        weights = model.join()
        ready(work)
    text, inner = Text(work.seed, model.rank or 0, work.parts), Adam(work.rate)
    emit(joined=model.round, place=model.rank)
    last = work.steps // LOCAL_STEPS if work.leaves_at is None else work.leaves_at
    while model.round < last:
        began, local = time.monotonic(), {key: array.copy() for key, array in weights.items()}
        for step in steps_of(model.round):
            inner.step(local, loss_and_gradient(local, *text.batch(step))[1])
        pseudo_gradient = {key: weights[key] - local[key] for key in local}
        if work.pace_s:
            time.sleep(max(0.0, began + work.pace_s - time.monotonic()))
            emit(soon=model.round)
            await_file(f"{work.go}.{model.round}")
        sent_at = time.monotonic()
        done = model.contribute(pseudo_gradient, weight=LOCAL_STEPS).result(timeout=WAIT_S)
        waited_ms = round((time.monotonic() - sent_at) * 1000, 1)
        emit(round=done.round, waited_ms=waited_ms, members=len(done.members), counted=done.counted)
        weights = done.weights
        if work.reports_at(done.round * LOCAL_STEPS):
            emit(step=done.round * LOCAL_STEPS, loss=text.held_out_loss(weights))
    model.leave()
    return weights


def steps_of(round_: int) -> Iterator[int]:
    return iter(range(round_ * LOCAL_STEPS, (round_ + 1) * LOCAL_STEPS))


def ready(work: Work) -> None:
    emit(ready=work.place)
    await_file(work.go)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("servers")
    parser.add_argument("model")
    parser.add_argument("work", type=json.loads, help="JSON: the fields of Work")
    options = parser.parse_args()
    fields: dict[str, Any] = options.work
    work = Work(**fields)
    if work.exchange == "alone":
        ready(work)
        weights = alone(work)
    else:
        with paramserver.connect(options.servers) as client:
            weights = (in_steps if work.exchange == "steps" else in_rounds)(client, options.model, work)
    digest = weights.digest() if isinstance(weights, paramserver.Tensors) else None
    emit(end=True, loss=Text(work.seed, work.place, work.parts).held_out_loss(weights), digest=digest)


if __name__ == "__main__":
    main()
