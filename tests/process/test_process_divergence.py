"""A real server whose memory is corrupted is found by its CRC within one step, and is rebuilt."""

import sys
from dataclasses import replace

import numpy as np
import pytest

import paramserver
from paramserver.admin.status import reached
from paramserver.lab.cluster import PARAMSERVER, Cluster
from paramserver.server.shard.machine.hashing import Coverage, scheduled_coverage
from tests.process import flipping_server
from tests.process.small import SMALL
from tests.process.training import PATIENT_S

FAULTY = 3
FIRST_WRONG_VERSION = flipping_server.STEP + 1


def cluster_with_faulty_memory(part):
    cluster = Cluster(options=replace(SMALL, flags=(*SMALL.flags, "--groups", "1")))
    server = cluster.servers[FAULTY]
    server.command = (sys.executable, "-P", flipping_server.__file__, part, *server.command[len(PARAMSERVER) :])
    return cluster


def is_rebuilt(cluster):
    return any(node.counters.get("replicas_rebuilt") for node in reached([cluster.status(FAULTY)]))


@pytest.mark.parametrize(("part", "megabytes"), [("slots", 1), pytest.param("weights", 100, marks=pytest.mark.long)])
def test_a_flipped_bit_is_found_in_the_next_version_and_repaired(part, megabytes):
    assert scheduled_coverage(0, FIRST_WRONG_VERSION) is Coverage.WEIGHTS
    ones = {"w": np.ones(megabytes << 18, np.float32)}
    with (
        cluster_with_faulty_memory(part) as cluster,
        paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client,
    ):
        assert cluster.command("node", "drain", str(FAULTY), "--leaders-only").returncode == 0
        model = client.model("job", ones, optimizer=paramserver.adamw(0.1), initial=ones, rank=0, ranks=1)
        for _ in range(FIRST_WRONG_VERSION + 2):  # Only the last version is hashed when the model becomes idle.
            weights = model.push_pull(ones).result()["w"]
        assert (weights == weights[-1]).all()

        output = cluster.servers[FAULTY].output
        cluster.wait_for(lambda: "the state of this replica is wrong" in output(), "the alarm", PATIENT_S)
        assert f"block 0 version {FIRST_WRONG_VERSION}:" in output()

        cluster.wait_for(lambda: is_rebuilt(cluster), "the rebuild", PATIENT_S)

        # The repaired replica serves the weights once it is the only one that may lead.
        assert cluster.command("node", "drain", str(FAULTY), "--undo").returncode == 0
        cluster.command("node", "drain", "1", "2", "--leaders-only")  # The leader repeats a transfer that times out.
        cluster.wait_for(lambda: cluster.leader_of(1) == FAULTY, "the repaired replica to lead", PATIENT_S)
        weights = model.push_pull(ones).result()["w"]
        assert (weights == weights[-1]).all()
