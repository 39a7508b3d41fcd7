"""Tables have one part per server, and are divided again when the cluster grows (T12 parts-follow-servers)."""

import json
import sys
import zlib
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.admin.requests import Admin
from paramserver.lab.cluster import PARAMSERVER, Cluster, ServerOptions
from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.concurrency import within
from paramserver.worker.transport.retry import TRANSFERRED
from tests.compat.archives import environment_of, previous_release
from tests.process import table_training
from tests.process.membership_helpers import run_command
from tests.process.small import SMALL
from tests.process.table_training import KEYS, NAME, STEPS, train
from tests.process.timeouts import CALM
from tests.process.training import PATIENT_S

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
    older = environment_of(previous_release())
    command = [sys.executable, table_training.__file__, cluster.endpoints]
    workers = [cluster.start_child(f"rank {n}", [*command, n, str(directory / n)], older) for n in "01"]
    assert [worker.wait(PATIENT_S) for worker in workers] == [0, 0], workers[0].output()


@pytest.mark.timeout(600)
def test_workers_of_the_previous_release_create_and_train_a_model_in_some_of_the_groups(expected, tmp_path):
    with Cluster(1, options=OPTIONS) as cluster, paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
        finish_with_release(cluster, tmp_path)
        assert (client.describe(NAME).parts, result(client)) == (1, expected)


LARGE_ROWS, LARGE_DIM = 200_000, 64


def train_large(client, steps):
    """Train a table of 100 MB, including its optimizer state. Return a digest of its rows."""
    keys, dense = np.arange(LARGE_ROWS), {"w": np.ones(1 << 20, np.float32)}
    table = paramserver.table(LARGE_DIM, paramserver.adagrad(0.1), max_rows=LARGE_ROWS)
    options = {"tables": {"ids": table}, "initial": dense, "rank": 0, "max_grad_norm": 1.0}
    with client.model("large", dense, optimizer=paramserver.adam(0.01), **options) as model:
        for step in model.steps(steps):
            batch = keys[step % 2 :: 2]
            rows = {"ids": (batch, np.sin(100 * model.tables["ids"].lookup(batch) + step))}
            model.push({"w": np.cos(model.pull()["w"] + step)}, rows=rows).result()
        return model.pull().digest(), zlib.crc32(model.tables["ids"].lookup(keys))


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_large_model_follows_a_cluster_from_three_to_six_servers_through_kills(alone, tmp_path):
    """The first `model divide` is killed while it loads the copy. A server is killed during the second."""
    options = ServerOptions(flags=(*SMALL.flags, *CALM, "--groups", "12", "--lease-ms", "5000"))
    with (
        Cluster(3, folder=tmp_path, options=options) as cluster,
        paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client,
    ):
        train_large(client, 3)
        for node in (4, 5, 6):
            run_command(cluster, "node", "add", f"{node}={cluster.join(node)}")
        assert "model 'large' has 3 parts, but 6 servers can lead" in run_command(cluster, "rebalance")

        def start_dividing(name):
            child = cluster.start_child(
                name, [*PARAMSERVER, "model", "divide", "large", "--servers", cluster.endpoints]
            )
            cluster.wait_for(lambda: client.describe("large").replacing, "the copy to begin", PATIENT_S)
            return child

        start_dividing("killed").kill()
        cluster.wait_for(lambda: not client.describe("large").replacing, "the copy to be dropped", PATIENT_S)
        assert client.describe("large").parts == 3
        dividing = start_dividing("finished")
        cluster.kill(2)
        assert dividing.wait(PATIENT_S) == 0, dividing.output()
        cluster.start_server(2)
        preferred = {
            group.group: group.members[0].node
            for group in Admin(list(cluster.addresses.values()), timeout_s=PATIENT_S).members().groups
        }
        assert sorted(preferred[shard.group] for shard in client.describe("large").shards) == [1, 2, 3, 4, 5, 6]
        assert train_large(client, 6) == train_large(alone, 6)


def test_models_take_different_groups(alone):
    for name in "abc":
        alone.model(name, tables=TABLES).close()
    assert len({alone.describe(name).shards[0].group for name in "abc"}) == 3


def test_each_page_of_rows_counts_as_progress_so_that_a_large_table_does_not_time_out(alone, monkeypatch):
    calls = []
    monkeypatch.setattr(
        within, "TRANSFERRED", SimpleNamespace(set=lambda one: (calls.append(one), TRANSFERRED.set(one)))
    )
    pages = [([key], np.ones((1, 2), np.float32)) for key in range(5)]
    with alone.model("filled", tables=TABLES, initial_rows={"ids": lambda: iter(pages)}) as model:
        assert max(map(len, calls)) >= 5
        calls.clear()
        model.tables["ids"].write(*pages[0])
        assert max(map(len, calls)) == 1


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
