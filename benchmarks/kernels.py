"""CPU time of the C extension compared with NumPy, for a 64 MB model in blocks of 2 MB.

    python -m benchmarks.kernels --out kernels.json

The two take turns on one thread. Each figure is the median of five rounds.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from benchmarks.common import machine, results
from paramserver.common.checksum import crc32c
from paramserver.numerics import codecs, gradient_codecs, kernels
from paramserver.numerics.optimizers import OptimizerSpec, adamw, momentum, sgd
from paramserver.numerics.optimizers.interface import Checksum, Update
from paramserver.numerics.types import Codec, Flat, GradientCodec

BLOCKS, BLOCK_ELEMENTS, ROUNDS = 32, 1 << 19, 5


def update(optimizer: OptimizerSpec, gradient: Flat, weights: Flat, out: Flat, *state: Flat) -> None:
    slots, scalars, checksum = state[: len(optimizer.slots)], optimizer.scalars_after(10), Checksum()
    arrays = {"gradient": gradient, "weights": weights, "out": out, "slots": slots, "slots_out": slots}
    optimizer.update(Update(count=4, scalars=scalars, checksum=checksum, **arrays))
    if checksum.crc is None:
        crc32c(out.data)


def check(gradient: Flat, *_: Flat) -> None:
    if not codecs.scan(Codec.FP32, gradient.data.cast("B"))[1]:
        codecs.finite(gradient)


def add(left: Flat, right: Flat, out: Flat, *_: Flat) -> None:
    peak, crc = codecs.add(left, right, out, checksum=True)
    codecs.first_beyond(Codec.FP32, out, peak)
    if crc is None:
        crc32c(out.data)


def encode(codec: Codec | GradientCodec, gradient: Flat, *_: Flat) -> None:
    gradient_codecs.encode(codec, gradient)


OPERATIONS: dict[str, Callable[..., None]] = {
    "AdamW, with the checksum": partial(update, adamw()),
    "Momentum, with the checksum": partial(update, momentum(0.1)),
    "SGD, with the checksum": partial(update, sgd(0.1)),
    "Finite check and checksum of a gradient": check,
    "Sum of two gradients, with both": add,
    "Encode bf16": partial(encode, Codec.BF16),
    "Encode fp16": partial(encode, Codec.FP16),
    "Encode int8": partial(encode, GradientCodec.INT8),
}


def run() -> dict[str, Any]:
    native, rows = kernels.native, []
    model = np.random.default_rng(0).random((BLOCKS, 5, BLOCK_ELEMENTS), np.float32)
    for name, operation in OPERATIONS.items():
        times: tuple[list[float], list[float]] = [], []
        for _ in range(ROUNDS):
            for kernels.native, taken in zip((None, native), times, strict=True):
                began_s = time.thread_time()
                for arrays in model:
                    operation(*arrays)
                taken.append((time.thread_time() - began_s) * 1000)
        numpy_ms, c_ms = (round(statistics.median(taken), 1) for taken in times)
        rows.append({"operation": name, "numpy_ms": numpy_ms, "c_ms": c_ms})
    head = {"benchmark": "kernels", "command": machine.command("kernels"), "machine": machine.machine()}
    return {**head, "versions": machine.versions(), "kernels": kernels.in_use(), "rows": rows}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    if kernels.native is None:
        sys.exit(kernels.problem or f"unset {kernels.VARIABLE} to load the C extension")
    results.write(run(), options.out)


if __name__ == "__main__":
    main()
