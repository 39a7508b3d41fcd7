"""The rights that a load needs, and the models that a token's name owns, with clients of this release and of 0.12.0."""

import subprocess
import sys
from os import environ

import grpc
import pytest

import paramserver
from paramserver.errors import FailedPrecondition
from paramserver.net.channels import open_channel
from paramserver.net.tls import ACCESS_TOKEN, certificates_of
from paramserver.v1 import paramserver_pb2 as pb
from tests.compat.archives import environment_of
from tests.process.tokens_helpers import ONES, ZEROS, made
from tests.process.tokens_helpers import cluster as cluster
from tests.process.tokens_helpers import folder as folder

PLAIN = {"optimizer": paramserver.sgd(1.0), "initial": ZEROS}
OLD_PREAMBLE = """
import sys, numpy as np, paramserver
client, sgd, ones = paramserver.connect(sys.argv[1]), paramserver.sgd(1.0), np.ones(2, np.float32)
def fragment(name, tensor):
    return client.model(name, optimizer=sgd, mode=paramserver.rounds(), initial={tensor: ones})
"""


def run_old_client(cluster, directory, script, token):
    command = [sys.executable, "-c", OLD_PREAMBLE + script, cluster.endpoints]
    variables = environ | environment_of("47fa3cdd") | {ACCESS_TOKEN: token}
    done = subprocess.run(command, env=variables, cwd=directory, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_only_an_admin_replaces_a_trained_model(cluster, folder, tmp_path):
    path = str(tmp_path / "kept.npz")
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "worker", models="kept*")) as client:
        with client.model("kept", rank=0, **PLAIN) as model:
            model.save(path)
            model.push_pull(ONES).result()
        for force in (False, True):
            with pytest.raises(FailedPrecondition, match="requires the admin role"):
                client.load(path, replace=True, force=force)
        assert client.load(path, name="kept-copy", replace=True).generation == 1
        assert client.model("kept").pull(consistency=paramserver.LINEARIZABLE).version == 1
    rejected = cluster.command("model", "load", path)
    assert (rejected.returncode, "pass --replace" in rejected.stderr) == (3, True)
    assert cluster.command("model", "load", path, "--force").returncode == 2
    assert "generation 2 of kept is open at version 0" in cluster.command("model", "load", path, "--replace").stdout


def test_an_old_worker_keeps_its_changes_and_internal_models_but_replaces_nothing(cluster, folder, tmp_path):
    script = """
table = paramserver.table(1, sgd, max_rows=9)
with client.model("old", tables={"a": table}, rank=0) as model:
    model.save("old.npz")
    model.push(rows={"a": ([1], np.ones((1, 1), np.float32))}).result()
client.model("old", tables={"b": table}, change=paramserver.Change({"a": "b"}))
client.divide("old")
client.save("old", "old.npz")
client.model("old.buffers", optimizer=sgd, initial={"w": ones}).pull()
fragment("old.0", "a").pull()
try:
    client.load("old.npz")
except paramserver.errors.FailedPrecondition as error:
    print(error)
"""
    token = made(cluster, folder, "worker", models="old").access_token
    assert "the load would replace model 'old'" in run_old_client(cluster, tmp_path, script, token)


def is_served_by_a_data_group(cluster, shown, name):
    """Pull a model by its id, as a client could that skips the metadata group."""
    with paramserver.connect(cluster.endpoints) as client:
        model, cluster_id = client.describe(name), bytes.fromhex(client.cluster)
    request = pb.PullRequest(cluster=cluster_id, group=model.shards[0].group, model=model.model, min_version=0)
    request.generation, request.placement_epoch = model.generation, model.placement_epoch

    def status():
        try:
            next(channel.unary_stream("/paramserver.v1.Data/Pull")(request.SerializeToString(), timeout=60))
        except grpc.RpcError as error:
            return None if error.code() is grpc.StatusCode.UNAVAILABLE else [error.code()]
        return [grpc.StatusCode.OK]

    with open_channel(cluster.addresses[1], (), certificates_of(shown)) as channel:
        (code,) = cluster.wait_for(status, "a final response")
    assert code in (grpc.StatusCode.OK, grpc.StatusCode.PERMISSION_DENIED)
    return code is grpc.StatusCode.OK


def test_a_token_covers_old_fragments_but_no_other_jobs_model(cluster, folder, tmp_path):
    """An admin of release 0.12.0 records no owners, so `lm.0` and `lm.1` establish each other."""
    script = 'fragment("lm.0", "a"), fragment("lm.1", "b"), fragment("lm.3", "c")'
    run_old_client(cluster, tmp_path, script, environ[ACCESS_TOKEN])
    shown = made(cluster, folder, "worker", models="lm")
    with paramserver.connect(cluster.endpoints) as owner, paramserver.connect(cluster.endpoints, tls=shown) as client:
        owner.model("lm.2", mode=paramserver.rounds(), **PLAIN)
        for name in ("lm.buffers", "lm.epochs", "lm@7"):
            owner.model(name, **PLAIN)
        owner.save("lm.2", tmp_path / "lm.npz")  # The record survives a restore.
        owner.delete("lm.2")
        owner.load(tmp_path / "lm.npz")
        assert [client.model(name).pull()[tensor][0] for name, tensor in (("lm.0", "a"), ("lm.1", "b"))] == [1, 1]
        assert is_served_by_a_data_group(cluster, shown, "lm.1")
        for name in ("lm.2", "lm.3", "lm.buffers", "lm.epochs", "lm@7"):
            with pytest.raises(FailedPrecondition, match="limited to models that match lm"):
                client.model(name)
            assert not is_served_by_a_data_group(cluster, shown, name)

        client._creator.declare_internal("lm.9")
        client.model("lm.9", mode=paramserver.rounds(), **PLAIN)
        with pytest.raises(FailedPrecondition, match="exists as an internal model of 'lm'"):
            owner.model("lm.9", mode=paramserver.rounds(), **PLAIN)
