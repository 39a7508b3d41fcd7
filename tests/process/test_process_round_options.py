"""Options of synchronous steps that have no meaning in rounds."""

import numpy as np
import pytest

import paramserver
from paramserver.errors import InvalidArgument
from paramserver.lab.cluster import Cluster


def test_rounds_reject_max_grad_norm_before_creating_the_model():
    """Rounds never clip the mean, so accepting the option would silently apply unclipped contributions."""
    weights = {"w": np.ones(4, np.float32)}
    options = {"optimizer": paramserver.sgd(1.0), "mode": paramserver.rounds(), "ranks": 1, "initial": weights}
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints) as client:
        with pytest.raises(InvalidArgument, match="trains in rounds"):
            client.model("clipped", weights, max_grad_norm=1.0, **options)
        assert client.models() == []
