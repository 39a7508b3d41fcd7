"""One rolling upgrade from 8a74d9f: each later feature is rejected until the last server has it."""

import sys

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.model.spec import TensorSpec
from paramserver.processes.child import Child
from paramserver.worker.adapters.local_steps.opening import open_model
from tests.compat.archives import environment_of
from tests.process.async_helpers import count_up, counter
from tests.process.locks_helpers import await_output
from tests.process.param_groups_helpers import GRADIENTS, grouped, plain
from tests.process.small import SMALL
from tests.process.timeouts import CALM

TABLES = {"ids": paramserver.table(2, paramserver.sgd(1.0), max_rows=10, init_scale=0.0)}


def assert_rounds_fall_back(client, name):
    """A DiLoCo script of the older release must still run: without buffers, and a NaN skips the round for all."""
    zeros = {"w": np.zeros(2, np.float32), "mean": np.zeros(2, np.float32)}
    tensors = [TensorSpec("w", (2,)), TensorSpec("mean", (2,), buffer=True)]
    options = {"mode": paramserver.rounds(), "non_finite": paramserver.NonFinite.SKIP}
    with open_model(client, name, tensors, paramserver.sgd(1.0), zeros, **options) as model:
        assert list(model.join()) == ["w"]
        done = model.contribute({"w": np.float32([1, np.nan])}).result()
        assert (done.round, done.excluded, done.weights["w"].tolist()) == (1, True, [0, 0])


def assert_features_are_rejected(client, model):
    for feature, call in (
        ("parameter groups", lambda: grouped(client, "grouped")),
        ("needs asp", lambda: counter(client, "asp", paramserver.asp())),
        ("needs ssp", lambda: counter(client, "asp", paramserver.ssp(1))),
        ("tables", lambda: client.model("tables", tables=TABLES, rank=0)),
        ("", lambda: model.gather(1, step=0)),
        ("", lambda: client.lock("new").acquire()),
        ("", lambda: client.barrier("new", parties=1, step=0)),
    ):
        with pytest.raises(errors.FailedPrecondition, match=f"{feature}.*older version"):
            call()


def assert_features_work(client, model):
    assert model.gather(1, step=0) == [1]
    assert model.push_pull(GRADIENTS).result()["b"].tolist() == [-3.0] * 7
    assert grouped(client, "grouped").push_pull(GRADIENTS).result().version == 1
    count_up(counter(client, "asp", paramserver.asp(), 0), 2)
    tables = client.model("tables", tables=TABLES, rank=0)
    tables.push(rows={"ids": ([5], np.ones((1, 2)))}).result()
    assert tables.tables["ids"].lookup([5]).tolist() == [[-1, -1]]
    with client.lock("new"):
        assert client.barrier("new", parties=1, step=0)


def assert_old_clients_are_rejected(cluster, older, checkpoint):
    for name, call, message in (
        ("grouped", "model('grouped')", "optimizer: expected one of"),
        ("tables", "model('tables')", "optimizer: expected one of"),
        ("asp", "model('asp')", "mode: expected one of"),
        ("load", "load(sys.argv[2])", "use a newer paramserver"),
    ):
        script = f"import paramserver, sys; paramserver.connect(sys.argv[1]).{call}"
        command = [sys.executable, "-c", script, cluster.endpoints, str(checkpoint)]
        old = cluster.start_child(f"old client {name}", command, older)
        assert old.wait(200) == 1
        assert message in old.last_words() + old.output()


@pytest.mark.rotating(2, among="earlier releases")
@pytest.mark.timeout(400)
def test_new_features_are_rejected_until_all_servers_of_8a74d9f_are_upgraded(tmp_path):
    """Three servers are upgraded in turn, and new features work only after the last. Old clients then reject the new
    models, and the cluster rejects a downgraded server.
    """
    older = environment_of("8a74d9f")
    options = ServerOptions(flags=(*SMALL.flags, *CALM), environment=older)
    with Cluster(folder=tmp_path / "cluster", options=options) as cluster:

        def wait_until_healthy(*flags):
            result = cluster.command("health", "--wait", "100", *flags, timeout_s=200)
            assert result.returncode == 0, result.stdout + result.stderr

        with paramserver.connect(cluster.endpoints, timeout=200) as client:
            model = plain(client, "old")
            for node, replaced in list(cluster.servers.items()):
                model.push_pull(GRADIENTS).result()
                assert_features_are_rejected(client, model)
                assert_rounds_fall_back(client, f"rounds {node}")
                wait_until_healthy("--without", str(node))
                assert replaced.terminate(60) == 0
                cluster.servers[node] = Child(replaced.name, replaced.command, replaced.log)
                cluster.start_server(node)
            wait_until_healthy()
            assert_features_work(client, model)
            client.save("asp", tmp_path / "asp.npz")
        assert_old_clients_are_rejected(cluster, older, tmp_path / "asp.npz")

        wait_until_healthy()  # Every replica has now applied the use of the features.
        assert cluster.servers[3].terminate(60) == 0
        downgraded = cluster.start_child("downgraded", replaced.command, older)
        await_output(cluster, downgraded, "refuses this node: known_answers: node 3 does not support ")
