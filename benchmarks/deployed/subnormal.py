"""Times the servers' AdamW update of one block, early and late in a job in which half of the units have died.

The first moment of a weight without a gradient decays until it is subnormal. Some processors, especially Intel's,
are slow with such numbers.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from statistics import median

import numpy as np

from paramserver.numerics.optimizers import adamw
from paramserver.numerics.optimizers.interface import Checksum, Update

VALUES, UNIT, DEAD = 1 << 19, 512, 0.5
EARLY, LATE, AROUND = 100, 1300, 20


def updates() -> Iterator[float]:
    """Update one block again and again, and yield the CPU time of each update in milliseconds."""
    random, optimizer = np.random.default_rng(0), adamw(1e-3)
    weights, out = random.standard_normal(VALUES, np.float32), np.empty(VALUES, np.float32)
    gradient = random.standard_normal(VALUES, np.float32) * np.float32(1e-3)
    moments = gradient.copy(), gradient * gradient
    gradient.reshape(-1, UNIT)[random.random(VALUES // UNIT) < DEAD] = 0
    for step in itertools.count(1):
        update = Update(
            weights=weights,
            gradient=gradient,
            count=1,
            slots=moments,
            scalars=optimizer.scalars_after(step),
            out=out,
            slots_out=moments,
            checksum=Checksum(),
        )
        began_s = time.thread_time()
        optimizer.update(update)
        yield round(1e3 * (time.thread_time() - began_s), 3)
        weights, out = out, weights


def measure() -> dict[str, float]:
    """Time the updates around steps EARLY and LATE. Two blocks take turns, because the machine's speed drifts."""
    young, old = (itertools.islice(updates(), step - AROUND, step + AROUND) for step in (EARLY, LATE))
    late, early = zip(*zip(old, young, strict=True), strict=True)
    return {"early_ms": median(early), "late_ms": median(late), "late_ms_worst": max(late)}
