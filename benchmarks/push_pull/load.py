"""One rank that pushes and pulls whenever its gate grants a step (see `pacing.py`). It uses only the public API."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

import numpy as np

import paramserver
from benchmarks.push_pull.case import LEARNING_RATE, SEED
from benchmarks.push_pull.pacing import Pace

MODEL = "load"
TIMEOUT_S = 120.0
ROW_VALUES, ROWS_MAX, ROW_BATCHES = 16, 4_000_000, 10


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", required=True)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--ranks", type=int, required=True)
    parser.add_argument("--elements", type=int, required=True)
    parser.add_argument("--codec", required=True)
    parser.add_argument("--log-codec", required=True)
    parser.add_argument("--transport", required=True)
    parser.add_argument("--optimizer", required=True, choices=("sgd", "adamw"))
    parser.add_argument("--rows", type=int, default=0)
    parser.add_argument("--gate", type=Path, required=True)
    parser.add_argument("--record", type=Path, required=True)
    options = parser.parse_args()
    shapes = {"weights": (options.elements,)}
    codec_options: dict[str, Any] = {}
    if options.codec != "fp32":
        codec_options |= {"codec": options.codec, "weights_codec": options.codec}
    if options.log_codec != "fp32":
        codec_options["log_codec"] = options.log_codec
    table = paramserver.table(ROW_VALUES, paramserver.adagrad(0.01), max_rows=ROWS_MAX)
    pace = Pace(options.gate, options.record)
    with paramserver.connect(options.servers, timeout=TIMEOUT_S, transport=options.transport) as client:
        model = client.model(
            MODEL,
            shapes,
            optimizer=getattr(paramserver, options.optimizer)(LEARNING_RATE),
            ranks=options.ranks,
            rank=options.rank,
            initial=lambda: {name: np.zeros(shape, np.float32) for name, shape in shapes.items()},
            tables={"table": table} if options.rows else {},
            **codec_options,
        )
        rng = np.random.default_rng(SEED + options.rank)
        gradient = model.buffer()
        rng.standard_normal(dtype=np.float32, out=gradient["weights"])
        batches = rng.zipf(1.05, (ROW_BATCHES, options.rows)) % ROWS_MAX
        row_gradients = rng.standard_normal((options.rows, ROW_VALUES), dtype=np.float32)
        weights = model.pull()
        for step in pace.steps():
            rows = None
            if options.rows:
                keys = batches[step % ROW_BATCHES]
                model.tables["table"].lookup(keys)
                rows = {"table": (keys, row_gradients)}
            model.push_pull(gradient, rows=rows, out=weights).result()


if __name__ == "__main__":
    main()
