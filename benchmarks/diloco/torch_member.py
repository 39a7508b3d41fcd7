"""One worker of `paramserver.torch.DiLoCo`, as a process. It gets `torch_model.Work` as JSON."""

from __future__ import annotations

import threading
import time
from typing import Any

import paramserver
import paramserver.torch
from benchmarks.diloco.events import await_start, tell
from benchmarks.diloco.torch_model import OUTER_MOMENTUM, OUTER_RATE, Training, begin, work

BREAKS_AFTER_S = 0.005
"""From the begin of an exchange."""


class Watch:
    """How long the inner optimizer's step waits for exchanges: the time between two hooks around the one of DiLoCo."""

    def __init__(self, training: Training) -> None:
        self.spent_s = 0.0
        self._training = training
        self._steps = 0

    def before(self, *_: Any) -> None:
        self._steps += 1
        if self._steps % self._training.given.local_steps == 0:
            threading.Timer(BREAKS_AFTER_S, self._training.break_if_told).start()
        self._began = time.monotonic()

    def after(self, *_: Any) -> None:
        self.spent_s += time.monotonic() - self._began


def main() -> None:
    given = work()
    training = Training(given)
    watch = Watch(training)
    outer = paramserver.momentum(OUTER_RATE, OUTER_MOMENTUM, nesterov=True)
    await_start(given.start)
    with paramserver.connect(given.servers) as client:
        begin(given)
        training.inner.register_step_post_hook(watch.before)
        with paramserver.torch.DiLoCo(
            training.net,
            training.inner,
            name=given.model,
            servers=client,
            sync_every=given.local_steps,
            outer=outer,
            **given.options,
        ) as diloco:
            training.inner.register_step_post_hook(watch.after)
            began = time.monotonic()
            training.run(
                lambda: diloco.round,
                lambda: {
                    "place": diloco.models[0].rank,
                    "elapsed_s": time.monotonic() - began,
                    "exchanging_s": watch.spent_s,
                },
            )
    tell(closed=True)


if __name__ == "__main__":
    main()
