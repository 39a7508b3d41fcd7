"""Tables have one part per server, and are divided again when the cluster grows (T12 parts-follow-servers)."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.cluster.catalogue import Catalogue
from tests.compat.archives import unpack
from tests.process import table_training
from tests.process.membership_helpers import run_command
from tests.process.small import SMALL
from tests.process.table_training import KEYS, NAME, STEPS, train
from tests.process.timeouts import CALM
from tests.process.training import PATIENT_S

RELEASE = Path(__file__).parents[1] / "compat" / "release-3beeab81.tar.xz"
OPTIONS = ServerOptions(flags=(*SMALL.flags, *CALM, "--groups", "4"))
TABLES = {"ids": paramserver.table(2, paramserver.sgd(1.0), max_rows=1000, buckets=8)}


def train_until(client, steps):
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(train, [client] * 2, (0, 1), [steps] * 2))


def result(client):
    with client.model(NAME) as model:
        return model.pull(version=STEPS).digest(), model.tables["ids"].lookup(KEYS, version=STEPS).tobytes()


@pytest.fixture(scope="module")
def alone():
    with Cluster(1, options=OPTIONS) as cluster, paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
        yield client


@pytest.fixture(scope="module")
def expected(alone):
    train_until(alone, STEPS)
    assert alone.describe(NAME).parts == 1
    return result(alone)


@pytest.mark.timeout(600)
def test_a_grown_cluster_divides_a_model_again_and_older_workers_finish_it(expected, tmp_path, monkeypatch):
    """The model has admission counts, expiring rows and clipping. The first division is interrupted at its end."""
    with (
        Cluster(3, folder=tmp_path, options=OPTIONS) as cluster,
        paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client,
    ):
        train_until(client, STEPS // 2)
        assert client.describe(NAME).parts == 3
        assert "model divide" not in run_command(cluster, "rebalance", "--dry-run")
        run_command(cluster, "node", "add", f"4={cluster.join(4)}")
        assert f"model {NAME!r} has 3 parts, but 4 servers can lead" in run_command(cluster, "rebalance")

        async def interrupted(*_):
            raise ConnectionAbortedError

        with monkeypatch.context() as patched:
            patched.setattr(Catalogue, "open", interrupted)
            with pytest.raises(ConnectionAbortedError):
                client.divide(NAME)
        assert (client.describe(NAME).generation, client.describe(NAME).parts) == (1, 3)

        divided = json.loads(run_command(cluster, "model", "divide", NAME, "--json"))
        assert divided == {"model": NAME, "generation": 2, "parts_before": 3, "parts": 4}
        assert "model divide" not in run_command(cluster, "rebalance", "--dry-run")

        finish_with_release(cluster, tmp_path)
        assert result(client) == expected


def finish_with_release(cluster, directory):
    unpack(RELEASE, directory / "release")
    older = {"PYTHONPATH": str(directory / "release"), "PYTHONSAFEPATH": "1"}
    command = [sys.executable, table_training.__file__, cluster.endpoints]
    workers = [cluster.start_child(f"rank {n}", [*command, n, str(directory / n)], older) for n in "01"]
    assert [worker.wait(PATIENT_S) for worker in workers] == [0, 0], workers[0].output()


@pytest.mark.timeout(600)
def test_workers_of_0_9_0_create_and_train_a_model_in_some_of_the_groups(expected, tmp_path):
    with Cluster(1, options=OPTIONS) as cluster, paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
        finish_with_release(cluster, tmp_path)
        assert (client.describe(NAME).parts, result(client)) == (1, expected)


def test_models_take_different_groups(alone):
    for name in "abc":
        alone.model(name, tables=TABLES).close()
    assert len({alone.describe(name).shards[0].group for name in "abc"}) == 3


def test_a_model_that_is_in_use_or_has_no_tables_is_not_divided(alone):
    dense = {"w": np.ones(2, np.float32)}
    alone.model("dense", dense, optimizer=paramserver.sgd(1.0), initial=dense).close()
    with pytest.raises(errors.FailedPrecondition, match="has no embedding tables"):
        alone.divide("dense")
    with (
        Cluster(1, options=ServerOptions(flags=(*SMALL.flags, "--lease-ms", "2000"))) as cluster,
        paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as worker,
        worker.model("busy", tables=TABLES, rank=0),
    ):
        rejected = cluster.command("model", "divide", "busy")
        assert rejected.returncode != 0
        assert "stop them first" in rejected.stderr
        assert worker.describe("busy").generation == 1
