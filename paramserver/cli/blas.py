"""Limits BLAS (matrix products) to one thread in servers and in the example workers that ship with this package.

In a worker, the rounding of a matrix product depends on the number of threads, so one thread keeps results
bit-identical. The example model is also too small to benefit from more threads.

A server computes no matrix products. Extra BLAS threads would only busy-wait for 0.1 s at startup.
"""

from __future__ import annotations

import os

_VARIABLES = ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "MKL_NUM_THREADS")


def one_thread() -> None:
    """Set the thread count to 1 unless the environment already sets it. Call this before NumPy is imported."""
    for name in _VARIABLES:
        os.environ.setdefault(name, "1")
