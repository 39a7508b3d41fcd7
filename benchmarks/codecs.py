"""Measure the size, CPU time and training accuracy of each gradient codec.

    python -m benchmarks.codecs --out benchmarks/results/codecs.json

Sizes and times are for one 1 MiB block, and each time is the minimum of many runs. To measure accuracy, four workers
train the bundled network on the digits dataset without servers. Each uses error feedback, as a real worker does, and
the mean gradient is applied with momentum. Every codec gets the same batches. A `log_codec` rounds the sum instead.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

if __package__ in (None, ""):  # run as a file
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.common import machine, results
from paramserver.numerics.codecs import floats
from paramserver.numerics.gradient_codecs import PushCodec, encode, payload_bytes, received
from paramserver.numerics.types import Codec, GradientCodec
from paramserver.worker.bundled.data import digits
from paramserver.worker.bundled.training.mlp import Mlp

WORKERS = 4
BATCH = 16
RATE, MOMENTUM = np.float32(0.05), np.float32(0.9)
ELEMENTS = 1 << 18
"""The number of float32 values in a 1 MiB block."""


def fastest_ms(call: Callable[[], object], runs: int = 50) -> float:
    times = []
    for _ in range(runs):
        began = time.perf_counter()
        call()
        times.append(time.perf_counter() - began)
    return round(min(times) * 1000, 3)


def cost(codec: PushCodec) -> dict[str, Any]:
    values = np.random.default_rng(1).standard_normal(ELEMENTS, dtype=np.float32)
    payload, out = bytes(encode(codec, values)), np.empty_like(values)
    return {
        "codec": codec.name.lower(),
        "bytes": payload_bytes(codec, ELEMENTS),
        "encode_ms": fastest_ms(lambda: bytes(encode(codec, values))),
        "decode_ms": fastest_ms(lambda: floats(received(codec, payload, ELEMENTS), out)),
    }


def train_and_evaluate(codec: PushCodec, seed: int, steps: int, log_codec: Codec = Codec.FP32) -> float:
    """Train with the given codecs, and return the loss on the held-out images."""
    data = digits.load()
    images = data.training.pixels.astype(np.float32) / data.pixel_max
    held_out = data.held_out.pixels.astype(np.float32) / data.pixel_max
    network = Mlp((digits.SIDE**2, 64, digits.CLASSES))
    weights = network.initial(seed)
    momentum = {name: np.zeros_like(array) for name, array in weights.items()}
    residuals = [{name: np.zeros_like(array) for name, array in weights.items()} for _ in range(WORKERS)]
    batches = np.random.default_rng(seed)
    for _ in range(steps):
        total = {name: np.zeros_like(array) for name, array in weights.items()}
        for residual in residuals:
            chosen = batches.integers(len(images), size=BATCH)
            _, gradient = network.loss_and_gradient(weights, images[chosen], data.training.labels[chosen])
            for name, array in gradient.items():
                corrected = array.astype(np.float32) + residual[name]
                flat = np.ascontiguousarray(corrected).reshape(-1)
                sent = floats(received(codec, bytes(encode(codec, flat)), flat.size)).reshape(corrected.shape)
                if isinstance(codec, GradientCodec):
                    residual[name] = corrected - sent
                total[name] += sent
        for name in weights:
            flat = total[name].reshape(-1)
            logged = floats(received(log_codec, bytes(encode(log_codec, flat)), flat.size)).reshape(total[name].shape)
            momentum[name] = MOMENTUM * momentum[name] + logged / np.float32(WORKERS)
            weights[name] = weights[name] - RATE * momentum[name]
    loss, _ = network.loss_and_gradient(weights, held_out, data.held_out.labels)
    return float(loss)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", default=5, type=int)
    parser.add_argument("--steps", default=400, type=int)
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    rows = []
    for codec in (*Codec, *GradientCodec):
        losses = [round(train_and_evaluate(codec, seed, options.steps), 4) for seed in range(options.seeds)]
        rows.append({**cost(codec), "losses": losses, "mean_loss": round(float(np.mean(losses)), 4)})
        if isinstance(codec, Codec):
            logged = [train_and_evaluate(Codec.FP32, seed, options.steps, codec) for seed in range(options.seeds)]
            rows[-1]["mean_loss_as_log_codec"] = round(float(np.mean(logged)), 4)
        print(f"{rows[-1]}", file=sys.stderr, flush=True)
    results.write(
        {
            "benchmark": "codecs",
            "command": machine.command("codecs"),
            "machine": machine.machine(),
            "versions": machine.versions(),
            "steps": options.steps,
            "workers": WORKERS,
            "rows": rows,
        },
        options.out,
    )


if __name__ == "__main__":
    main()
