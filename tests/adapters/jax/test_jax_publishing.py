"""Tests that JAX arrays are published exactly, including dtypes that NumPy lacks."""

from __future__ import annotations

import jax.numpy as jnp
import numpy as np
import pytest

from paramserver.model.spec import NonFinite
from paramserver.worker.publish.contents import NamedTensors, packed


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float16", "float8_e4m3fn", "float8_e5m2", "int8", "bool"])
def test_packed_array_keeps_its_values(dtype: str) -> None:
    expected = jnp.arange(-6, 6).reshape(3, 4).astype(dtype)
    for given in (expected, np.asarray(expected)):
        actual = NamedTensors(packed({"w": given}, None, NonFinite.REJECT).raw)["w"]
        np.testing.assert_array_equal(np.asarray(actual, np.float32), np.asarray(expected, np.float32))
