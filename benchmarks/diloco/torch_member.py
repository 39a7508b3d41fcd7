"""A worker process for `paramserver.torch.DiLoCo`. Its argument is a `torch_model.Work` as JSON."""

from __future__ import annotations

import threading
import time
from typing import Any

import paramserver
import paramserver.torch
from benchmarks.diloco.events import await_start, emit
from benchmarks.diloco.torch_model import OUTER_MOMENTUM, OUTER_RATE, Training, begin, work

SIGNAL_DELAY_S = 0.005
"""The delay between the start of an exchange and a requested signal."""


class ExchangeTimer:
    """Measures the time spent in exchanges, with one optimizer hook before DiLoCo's hook and one after it."""

    def __init__(self, training: Training) -> None:
        self.spent_s = 0.0
        self._training = training
        self._steps = 0

    def before(self, *_: Any) -> None:
        self._steps += 1
        if self._steps % self._training.config.local_steps == 0:
            threading.Timer(SIGNAL_DELAY_S, self._training.signal_if_requested).start()
        self._began = time.monotonic()

    def after(self, *_: Any) -> None:
        self.spent_s += time.monotonic() - self._began


def main() -> None:
    config = work()
    training = Training(config)
    timer = ExchangeTimer(training)
    outer = paramserver.momentum(OUTER_RATE, OUTER_MOMENTUM, nesterov=True)
    await_start(config.start)
    with paramserver.connect(config.servers) as client:
        begin(config)
        training.inner.register_step_post_hook(timer.before)
        with paramserver.torch.DiLoCo(
            training.net,
            training.inner,
            name=config.model,
            servers=client,
            sync_every=config.local_steps,
            outer=outer,
            **config.options,
        ) as diloco:
            training.inner.register_step_post_hook(timer.after)
            began = time.monotonic()
            training.run(
                lambda: diloco.round,
                lambda: {
                    "place": diloco.models[0].rank,
                    "elapsed_s": time.monotonic() - began,
                    "exchanging_s": timer.spent_s,
                },
            )
    emit(closed=True)


if __name__ == "__main__":
    main()
