"""Times the servers' AdamW update of one block, early and late in a job in which half of the units have died.

The first moment of a weight without a gradient decays until it is subnormal. Some processors, especially Intel's,
are slow with such numbers.
"""

from __future__ import annotations

import time
from statistics import median

import numpy as np

from paramserver.numerics.optimizers import adamw
from paramserver.numerics.optimizers.interface import Checksum, Update

VALUES, UNIT, DEAD = 1 << 19, 512, 0.5
EARLY, LATE, AROUND = 100, 1300, 20


def measure() -> dict[str, float]:
    """Return the median and the worst CPU time of the updates around steps EARLY and LATE."""
    random, optimizer, times = np.random.default_rng(0), adamw(1e-3), []
    weights, out = random.standard_normal(VALUES, np.float32), np.empty(VALUES, np.float32)
    gradient = random.standard_normal(VALUES, np.float32) * np.float32(1e-3)
    moments = gradient.copy(), gradient * gradient
    gradient.reshape(-1, UNIT)[random.random(VALUES // UNIT) < DEAD] = 0
    for step in range(1, LATE + AROUND + 1):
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
        times.append(round(1e3 * (time.thread_time() - began_s), 3))
        weights, out = out, weights
    early, late = (times[step - AROUND : step + AROUND] for step in (EARLY, LATE))
    return {"early_ms": median(early), "late_ms": median(late), "late_ms_worst": max(late)}
