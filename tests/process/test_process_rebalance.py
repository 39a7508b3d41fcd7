"""Real servers grow and shrink with one command, return memory, and stay within the estimate of `paramserver plan`."""

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.admin import sizing, status
from paramserver.admin.requests import Admin
from paramserver.errors import InvalidArgument
from paramserver.lab import usage
from paramserver.lab.cluster import Cluster
from paramserver.processes.child import Child
from tests.process.membership_helpers import nodes_by_group, run_command
from tests.process.training import PATIENT_S, STABLE_OPTIONS, Training

pytestmark = pytest.mark.timeout(300)


def members(cluster):
    return Admin(cluster.running_endpoints.split(","), timeout_s=PATIENT_S).members()


@pytest.mark.rotating(1, among="rebalancing")
def test_a_cluster_is_spread_over_its_zones_and_shrinks_during_training(tmp_path):
    """`rebalance` gives every group a replica in each zone, then drains two of five nodes. The result is unchanged."""
    zones = dict(enumerate("aabcc", 1))
    flags = (*STABLE_OPTIONS.flags, "--groups=3", "--heal-after=0")  # Healing would separate the voters first.
    with Cluster(5, folder=tmp_path, options=replace(STABLE_OPTIONS, zones=zones, flags=flags)) as cluster:
        training = Training(cluster, 60, gated=True)
        training.until(3)
        cluster.wait_for(lambda: "loss of zone a would stop group 1" in cluster.command("health").stdout, "a warning")
        with training.advancing():
            run_command(cluster, "rebalance")
        assert all({zones[node] for node in nodes} == set("abc") for nodes in nodes_by_group(cluster).values())
        assert "zone" not in cluster.command("health").stdout
        with training.advancing():
            run_command(cluster, "rebalance", "--drain", "1,5")
        assert nodes_by_group(cluster) == {group: {2, 3, 4} for group in range(4)}
        assert sorted(group.members[0].node for group in members(cluster).groups[1:]) == [2, 3, 4]
        run_command(cluster, "node", "remove", "1", "5")
        training.finish()


def test_a_drain_is_rejected_if_the_remaining_servers_have_too_few_streams(tmp_path):
    """After the drain, a server would need six streams with a limit of five. The command fails, and no node changes."""
    ones = {"w": np.ones(4096, np.float32)}
    with (
        Cluster(
            4, folder=tmp_path, options=replace(STABLE_OPTIONS, flags=(*STABLE_OPTIONS.flags, "--streams-max=5"))
        ) as cluster,
        paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client,
    ):
        with client.model("m", ones, optimizer=paramserver.sgd(1.0), ranks=3, rank=0, initial=ones, block_bytes=4096):
            rejected = cluster.command("node", "drain", "4")
        assert rejected.returncode != 0
        assert "3 ranks of model 'm' need 6 push streams" in rejected.stderr
        assert {node.state for node in members(cluster).nodes} == {"active"}


def peak_bytes(pid):
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return 1024 * int(next(line for line in lines if line.startswith("VmHWM")).split()[1])


@pytest.mark.rotating(1, among="rebalancing")
@pytest.mark.usefixtures("no_forks")
def test_memory_is_estimated_checked_and_returned(tmp_path):
    """Peak memory stays within the estimate, an oversized model is rejected, and a drained server frees memory."""
    ones = {"w": np.ones(12_000_000, np.float32)}
    estimate = sizing.estimate(sizing.Workload(parameters=len(ones["w"])), servers=3, groups=3)
    with (
        Cluster(folder=tmp_path, options=STABLE_OPTIONS) as cluster,
        paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client,
    ):
        pid = cluster.servers[3].pid
        empty = usage.resident_bytes(pid)
        with client.model("m", ones, optimizer=paramserver.adamw(1e-3), rank=0, initial=ones) as model:
            for _ in model.steps(3):
                model.push(ones).result()
        planned = estimate.memory_bytes - estimate.recovery_memory_bytes
        assert 0.4 * planned < max(peak_bytes(server.pid) for server in cluster.servers.values()) < planned
        with pytest.raises(InvalidArgument, match="does not fit in memory"):
            client.model("huge", {"w": (2**36,)}, optimizer=paramserver.adamw(1e-3), initial=pytest.fail)
        full = usage.resident_bytes(pid)
        run_command(cluster, "node", "add", f"4={cluster.join(4)}")
        run_command(cluster, "node", "drain", "3")
        cluster.wait_for(lambda: usage.resident_bytes(pid) < (empty + full) / 2, "memory to be returned", PATIENT_S)


def test_a_model_that_cannot_fit_the_volume_is_rejected(tmp_path):
    """An idle server has a volume of 400 MB. A state of 160 MB is rejected, and one of 16 MB is accepted."""
    ones = {"w": np.ones(10**6, np.float32)}
    with (
        Cluster(1, folder=tmp_path, options=replace(STABLE_OPTIONS, disk_mb=400)) as cluster,
        paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client,
    ):
        cluster.wait_for(
            lambda: any(node.pace.volume_bytes for node in status.reached(cluster.statuses())) or None, "a size"
        )
        with pytest.raises(InvalidArgument, match="does not fit on disk: node 1 needs"):
            client.model("m", {"w": (10**7,)}, optimizer=paramserver.adamw(1e-3), initial=pytest.fail)
        client.model("m", ones, optimizer=paramserver.adamw(1e-3), initial=ones).close()


def start(cluster, node, *flags):
    old = cluster.servers[node]
    cluster.servers[node] = Child(old.name, [*old.command, *flags], old.log)
    cluster.start_server(node, wait=False)


@pytest.mark.usefixtures("no_forks")
def test_grow_to_applies_only_to_a_new_cluster(tmp_path):
    """`--grow-to` sets the group count at the first start. Later it changes neither that count nor the cluster ID."""
    with Cluster(
        1, folder=tmp_path / "new", options=replace(STABLE_OPTIONS, flags=(*STABLE_OPTIONS.flags, "--grow-to=5"))
    ) as cluster:
        cluster.terminate(1)
        start(cluster, 1, "--grow-to=7")
        cluster.await_ready([1])
        assert len(cluster.status(1, timeout_s=PATIENT_S).groups) == 1 + 5
    with Cluster(2, folder=tmp_path / "old", options=STABLE_OPTIONS) as cluster:
        identity = cluster.status(1, timeout_s=PATIENT_S).cluster
        cluster.terminate_all()
        shutil.rmtree(cluster.data_folder(2))
        for node in (1, 2):
            start(cluster, node, "--grow-to=12")
        cluster.wait_for(lambda: "waiting to be admitted" in cluster.servers[2].output(), "node 2", PATIENT_S)
        assert [cluster.status(node, timeout_s=PATIENT_S).cluster for node in (1, 2)] == [identity] * 2
