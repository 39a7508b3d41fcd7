"""Returning to the previous release loses no step (I18 no-silent-return)."""

from dataclasses import replace

import numpy as np
import pytest

import paramserver
from paramserver.consensus.storage.filesystem import OsFileSystem
from paramserver.consensus.storage.identity import SEALED_FORMAT_VERSION, read_identity
from paramserver.lab.cluster import Cluster
from tests.compat.archives import environment_of, previous_release
from tests.process.small import SMALL
from tests.process.timeouts import CALM
from tests.process.training import PATIENT_S
from tests.process.upgrades import start_upgraded

ONES = {"w": np.ones(1 << 16, np.float32)}


def train(cluster, steps):
    """Return the model's step after that many more. The model has several blocks in one group."""
    with paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
        model = client.model("m", optimizer=paramserver.sgd(1.0), initial=ONES, rank=0, ranks=1, block_bytes=1 << 16)
        for _ in range(steps):
            model.push_pull(ONES).result()
        return model.step


def is_sealed(cluster):
    return read_identity(OsFileSystem(), str(cluster.data_folder(1)))["format"] == SEALED_FORMAT_VERSION


@pytest.mark.timeout(300)
def test_the_previous_release_opens_a_directory_only_until_it_would_skip_a_step(tmp_path):
    flags = (*SMALL.flags, *CALM, "--groups", "1")
    options = replace(SMALL, flags=flags, environment=environment_of(previous_release()))
    with Cluster(1, folder=tmp_path, options=options) as cluster:
        old = cluster.servers[1]
        assert train(cluster, 2) == 2
        cluster.terminate(1)
        start_upgraded(cluster, 1)
        assert train(cluster, 0) == 2
        cluster.terminate(1)
        cluster.servers[1] = old
        cluster.start_server(1)
        assert train(cluster, 1) == 3

        cluster.terminate(1)
        start_upgraded(cluster, 1)
        assert train(cluster, 2) == 5
        cluster.wait_for(lambda: is_sealed(cluster), "the directory to be sealed", PATIENT_S)
        cluster.terminate(1)
        old.start()
        assert old.wait(PATIENT_S) != 0
        assert "identity has format 3" in old.output()
        cluster.start_server(1)
        assert train(cluster, 0) == 5
