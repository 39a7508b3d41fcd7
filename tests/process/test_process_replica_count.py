"""Real servers follow the number of replicas while a job trains (I17 one-replica-count)."""

import json
from dataclasses import replace

import grpc
import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.admin.requests import Admin
from paramserver.cli import codes
from paramserver.lab.cluster import Cluster
from paramserver.net.channels import open_channel
from paramserver.v1.reader_pb2 import GetRowsRequest, TableKeys
from paramserver.v1.reader_pb2_grpc import ReaderStub
from tests.compat.archives import environment_of
from tests.process.membership_helpers import nodes_by_group, run_command
from tests.process.online_helpers import table
from tests.process.training import PATIENT_S, STABLE_OPTIONS, Training
from tests.process.upgrades import start_upgraded, stop

pytestmark = pytest.mark.timeout(300)

OPTIONS = replace(STABLE_OPTIONS, flags=(*STABLE_OPTIONS.flags, "--groups=2"))


def await_status(cluster, line):
    cluster.wait_for(lambda: line in cluster.command("status").stdout, repr(line), PATIENT_S, poll_s=0.2)


def await_registration(cluster):
    """A server is ready shortly before the metadata group has recorded it."""
    admin = Admin(cluster.endpoints.split(","), timeout_s=PATIENT_S)
    cluster.wait_for(lambda: sum(node.up for node in admin.members().nodes) == 5, "five nodes", PATIENT_S)


def sizes(cluster):
    return set(map(len, nodes_by_group(cluster).values()))


@pytest.mark.rotating(1)
@pytest.mark.parametrize("protocol", ["raft", "paxos"])
def test_training_continues_from_three_replicas_to_five_and_back(tmp_path, protocol):
    """With five replicas, one server stops for maintenance and another dies. The result is bit-identical."""
    options = replace(OPTIONS, flags=(*OPTIONS.flags, f"--protocol={protocol}"))
    with Cluster(5, folder=tmp_path, options=options) as cluster:
        await_registration(cluster)
        training = Training(cluster, 90, gated=True)
        training.until(3)
        await_status(cluster, "replicas 3: the cluster survives 1 more server failure\n")
        with training.advancing():
            run_command(cluster, "cluster", "replicas", "5")
        assert sizes(cluster) == {5}
        await_status(cluster, "replicas 5: the cluster survives 2 more server failures\n")

        run_command(cluster, "node", "drain", "1", "--leaders-only")
        cluster.terminate(1)
        await_status(cluster, "replicas 5: the cluster survives 1 more server failure\n")
        training.lose(2)
        await_status(cluster, "replicas 5: the cluster survives no more server failure")

        for node in (1, 2):
            cluster.start_server(node)
        run_command(cluster, "node", "drain", "1", "--undo")
        with training.advancing():
            run_command(cluster, "cluster", "replicas", "3")
        assert sizes(cluster) == {3}
        training.finish()


def test_two_of_five_replicas_confirm_no_read(tmp_path):
    """Nodes 1 and 2 were a quorum of both groups when the reader and the servers last chose their witnesses."""
    request = GetRowsRequest(model="m", tables=[TableKeys(table="t", keys=[7])])
    options = replace(STABLE_OPTIONS, flags=(*STABLE_OPTIONS.flags, "--groups=1"))
    with (
        Cluster(5, folder=tmp_path, options=options) as cluster,
        paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client,
        open_channel(cluster.addresses[1]) as channel,
    ):
        await_registration(cluster)
        run_command(cluster, "cluster", "replicas", "3")
        tables = {"t": table(paramserver.sgd(1.0))}
        model = client.model("m", {}, optimizer=paramserver.sgd(1.0), tables=tables, mode=paramserver.asp(), initial={})
        for value, replicas in ((1, "3"), (2, "5")):
            run_command(cluster, "cluster", "replicas", replicas)
            model.tables["t"].write([7], np.float32([[value]]))
            assert model.tables["t"].lookup([7], consistency=paramserver.LINEARIZABLE).tolist() == [[value]]
            assert ReaderStub(channel).GetRows(request).tables[0].values == [value]
        for node in (3, 4, 5):
            cluster.kill(node)
        with pytest.raises(grpc.RpcError):
            ReaderStub(channel).GetRows(request, timeout=1)
        with pytest.raises((errors.Unavailable, errors.DeadlineExceeded)):
            model.tables["t"].lookup([7], consistency=paramserver.LINEARIZABLE, timeout=1)


@pytest.mark.rotating(1, among="replica flags")
def test_the_flag_applies_only_until_a_number_is_recorded(tmp_path):
    with Cluster(5, folder=tmp_path, options=replace(OPTIONS, replicas=5)) as cluster:
        assert sizes(cluster) == {5}
        run_command(cluster, "cluster", "replicas", "3")
        cluster.terminate_all()
        cluster.start()
        shown = json.loads(run_command(cluster, "cluster", "replicas", "--json"))
        assert shown == {"replicas": 3, "voters": {"0": 3, "1": 3, "2": 3}}


@pytest.mark.rotating(1, among="replica flags")
def test_a_server_of_the_previous_release_blocks_the_change(tmp_path):
    with Cluster(5, folder=tmp_path, options=replace(OPTIONS, environment=environment_of("47fa3cdd"))) as cluster:
        await_registration(cluster)
        for upgraded, leader, cause in (((1, 2, 3, 4), "1", "node 5 may lack: it runs an older"), ((), "5", "0.13.0")):
            for node in upgraded:
                stop(cluster, node)
                start_upgraded(cluster, node)
            run_command(cluster, "group", "transfer", "0", "--to", leader)
            rejected = cluster.command("cluster", "replicas", "5")
            assert (rejected.returncode, cause in rejected.stderr) == (codes.REFUSED, True), rejected.stderr
        cluster.terminate(5)
        start_upgraded(cluster, 5)
        cluster.wait_for(lambda: not cluster.command("cluster", "replicas", "5").returncode, "the change", PATIENT_S)
        assert sizes(cluster) == {5}
