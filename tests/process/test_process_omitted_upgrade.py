"""During an upgrade from 0.12.0, a partial push fails instead of changing a tensor that it omits."""

from __future__ import annotations

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.compat.archives import environment_of
from tests.process.small import SMALL

ONES = {"body": np.ones(100, np.float32), "head": np.ones(10, np.float32)}


def test_an_older_leader_rejects_a_push_that_it_would_apply_wrongly(tmp_path):
    """Plain SGD needs no mask, so its partial push succeeds."""
    options, head = ServerOptions(flags=SMALL.flags, environment=environment_of("47fa3cdd")), {"head": ONES["head"]}
    with Cluster(1, folder=tmp_path, options=options) as cluster, paramserver.connect(cluster.endpoints) as client:
        plain = client.model("plain", optimizer=paramserver.sgd(1.0), initial=ONES, rank=0)
        assert (plain.push_pull(head, partial=True).result()["body"] == 1).all()
        model = client.model("m", optimizer=paramserver.adamw(0.1, weight_decay=0.1), initial=ONES, rank=0)
        with pytest.raises(errors.FailedPrecondition, match=r"omits a tensor .* older version"):
            model.push(head, partial=True).result()
        assert client.model("m").pull().version == 0
