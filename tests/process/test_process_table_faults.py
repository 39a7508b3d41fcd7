"""Table training on real processes that are killed and wiped."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.process import table_training
from tests.process.small import SMALL
from tests.process.step_gate import StepGate
from tests.process.table_training import KEYS, NAME, STEPS, train
from tests.process.timeouts import CALM

FREQUENT_SNAPSHOTS = ("--snapshot-log-bytes-min", "300000", "--snapshot-log-bytes-max", "300000")


def result(client):
    model = client.model(NAME)
    return model.pull(version=STEPS).digest(), model.tables["ids"].lookup(KEYS, version=STEPS).tobytes()


@pytest.mark.timeout(600)
def test_tables_are_bit_identical_across_faults_and_group_counts(tmp_path):
    """A three-group run suffers server kills, a worker kill and a wiped disk. It matches a fault-free one-group run."""
    alone = ServerOptions(flags=(*SMALL.flags, *CALM, "--groups", "1"))
    with Cluster(1, options=alone) as cluster, paramserver.connect(cluster.endpoints, timeout=200) as client:
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(train, [client] * 2, (0, 1)))
        expected = result(client)

    options = ServerOptions(flags=(*SMALL.flags, *CALM, *FREQUENT_SNAPSHOTS, "--groups", "3"))
    with Cluster(folder=tmp_path, options=options) as cluster:
        gate = StepGate(tmp_path)

        def start(rank):
            args = [cluster.endpoints, str(rank), str(tmp_path / f"session-{rank}")]
            return cluster.start_child(
                f"rank {rank}", gate.command([sys.executable, "-m", table_training.__name__, *args])
            )

        workers = [start(0), start(1)]
        cluster.wait_for(lambda: gate.arrived() == 2, "both ranks", 200)
        with paramserver.connect(cluster.endpoints, timeout=200) as client:
            table = client.model(NAME).tables["ids"]

            def while_training(first, until):
                gate.allow(until)
                table.lookup(KEYS[:100], min_version=first)

            def needs_snapshots():
                return all(group.first_index > 1 for group in cluster.status(1, timeout_s=60).groups if group.group)

            # Deleting a large model releases the log, so that a new replica cannot catch up from the log alone.
            ballast = {"w": np.zeros(5 << 20, np.float32)}
            client.model("ballast", ballast, optimizer=paramserver.sgd(1.0), initial=ballast)
            client.delete("ballast")
            cluster.wait_for(needs_snapshots, "the logs to be released", 200)
            leader = cluster.leader_of(1)
            while_training(1, 6)
            cluster.kill(leader)
            while_training(7, 12)
            workers[1].kill()
            workers[1] = start(1)
            member = f"{leader}={cluster.join(leader)}"  # The node returns with an empty disk.
            while_training(13, 18)
            replaced = cluster.command("node", "replace", str(leader), member, timeout_s=200)
            assert replaced.returncode == 0, replaced.stdout + replaced.stderr
            other = next(node for node in cluster.servers if node != leader)
            cluster.kill(other)  # from here on, no step commits without the wiped node
            gate.allow(STEPS)
            assert [worker.wait(200) for worker in workers] == [0, 0]
            assert result(client) == expected
            cluster.start_server(other)  # It recovers from its own snapshot and log.
            cluster.kill(next(node for node in cluster.servers if node not in (leader, other)))
            assert result(client) == expected
            for node in (leader, other):
                assert not cluster.status(node, timeout_s=60).counters.get("digests_unequal")
