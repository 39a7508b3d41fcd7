"""Runs one rank of the counting workload, using only the public API.

The process records each step before the push and after the acknowledgement, and it records every exception. It also
checks that the returned weights and rows contain exactly the expected updates (see `counting`).
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np

import paramserver
from paramserver.errors import DeadlineExceeded, Unavailable
from paramserver.lab.chaos import counted_rows, counting
from paramserver.lab.chaos.lines import Lines
from paramserver.model.spec import Reduction
from paramserver.worker.api.model.model import Model
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.types.tensors import Tensors

CONNECT_S = 60.0
CALL_S = 5.0
"""The timeout of each call. A call that exceeds it is recorded as an error and retried."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", required=True)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--session", type=Path, required=True)
    parser.add_argument("--record", type=Path, required=True)
    parser.add_argument("--pace-ms", type=float, required=True, help="pause between steps")
    options = parser.parse_args()
    lines = Lines(options.record)
    elements = counting.BLOCKS * counting.BLOCK_ELEMENTS
    with paramserver.connect(options.servers, timeout=CONNECT_S, session_file=options.session) as client:

        def opened() -> Model:
            return client.model(
                counting.MODEL,
                {"counts": (elements,)},
                optimizer=paramserver.sgd(1.0),
                ranks=counting.RANKS,
                rank=options.rank,
                initial=lambda: {"counts": np.zeros(elements, np.float32)},
                reduction=Reduction.SUM,
                block_bytes=counting.BLOCK_BYTES,
                tables={counted_rows.NAME: counted_rows.TABLE},
                timeout=CALL_S,
            )

        model = patiently(opened, lines)
        weights = patiently(lambda: model.pull(timeout=CALL_S), lines)
        lines.write("start", rank=options.rank, pid=os.getpid(), first_step=model.step)
        gradient = model.buffer()
        while True:
            step = model.step
            counting.gradient(options.rank, step, gradient["counts"])
            lines.write("push", step=step)
            rows = counted_rows.gradient(options.rank, step)
            finish(model, model.push_pull(gradient, rows=rows, step=step, timeout=CALL_S, out=weights), lines)
            done_s = time.monotonic()
            blocks = weights["counts"].reshape(counting.BLOCKS, counting.BLOCK_ELEMENTS)
            steps = [step + 1] * counting.RANKS
            found = counting.check_all(list(blocks), steps, steps)
            keys = counted_rows.keys_around(step + 1)
            lookup = partial(model.tables[counted_rows.NAME].lookup, keys, timeout=CALL_S)
            found += counted_rows.check(keys, patiently(lookup, lines), step + 1)
            lines.write("step", done_s, step=step, missing=found.missing, extra=found.extra)
            time.sleep(options.pace_ms / 1000)


def patiently[T](call: Callable[[], T], lines: Lines) -> T:
    while True:
        try:
            return call()
        except (DeadlineExceeded, Unavailable) as error:
            lines.write("error", name=type(error).__name__, cause=error.cause)
            time.sleep(0.05)


def finish(model: Model, future: Future[Tensors], lines: Lines) -> None:
    """Wait for a step to complete. A step that times out is not lost, so resume it and wait again."""
    while True:
        try:
            future.result()
        except DeadlineExceeded as error:
            lines.write("error", name=type(error).__name__, cause=error.cause)
            future = model.resume(timeout=CALL_S)
        else:
            return


if __name__ == "__main__":
    main()
