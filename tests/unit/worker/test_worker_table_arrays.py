"""Keys and rows as CuPy arrays."""

from __future__ import annotations

import sys

import numpy as np
import pytest

import paramserver
from paramserver.worker.tables.arrays import like, pair_of
from tests.unit.worker.device.helpers import (
    device_of,
)


@pytest.mark.cupy
def test_cupy_keys_and_gradients_are_read_and_rows_return_to_their_device():
    """CuPy int32 keys and float16 gradients become flat keys and float32 rows. Rows are returned as a CuPy array on
    the device of the keys.
    """
    table = paramserver.table(2, paramserver.sgd(1.0), max_rows=10)
    with device_of("cupy"):
        cupy = sys.modules["cupy"]
        keys = cupy.asarray(np.array([[3, -4]], np.int32))
        flat, gradients = pair_of(table, (keys, cupy.asarray(np.full((1, 2, 2), 0.5, np.float16))), "gradients")
        assert (flat.tolist(), gradients.tolist(), gradients.dtype) == ([3, -4], [[0.5] * 2] * 2, np.float32)
        rows = like(keys, gradients)
        assert isinstance(rows, cupy.ndarray)
        assert (rows.device.id, rows.get().tolist()) == (keys.device.id, gradients.tolist())
