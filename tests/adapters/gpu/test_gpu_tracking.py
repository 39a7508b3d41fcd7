"""`track()` restores CuPy arrays on the GPU."""

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster
from tests.process.small import SMALL

pytestmark = pytest.mark.cupy

ONES = {"w": np.ones(4, np.float32)}


def test_cupy_arrays_are_restored_in_place_or_as_new_cupy_arrays():
    import cupy

    def train(client, until):
        with client.model("m", initial=ONES, optimizer=paramserver.sgd(1), rank=0) as model:
            hidden, state = cupy.zeros(3, np.float32), {"last": None}
            with pytest.raises(errors.InvalidArgument, match="draw with a NumPy generator"):
                model.track(rng=object.__new__(cupy.random.RandomState))
            model.track(hidden=hidden, state=state)
            restored = state["last"]
            for _ in model.steps(until):
                hidden += 1
                state["last"] = hidden.copy()
                model.push(ONES).result()
            return hidden, restored

    with Cluster(1, options=SMALL) as cluster, paramserver.connect(cluster.endpoints) as client:
        train(client, 2)
        hidden, restored = train(client, 3)
    assert isinstance(restored, cupy.ndarray)
    assert (hidden.get().tolist(), restored.get().tolist()) == ([3] * 3, [2] * 3)
