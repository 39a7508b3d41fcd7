"""What a worker and a reader can do while two of three simulated servers are down."""

from contextlib import closing

import numpy as np
import pytest

import paramserver
from paramserver.errors import DeadlineExceeded
from paramserver.lab.simulation.unattended.programs import sleep
from tests.simulation.api.cluster import SimulatedCluster

PLUS_ONE = {"w": -np.ones(1, np.float32)}
NODES = 3


@pytest.fixture
def cluster():
    with closing(SimulatedCluster(nodes=NODES)) as simulated:
        simulated.run(simulated.start)
        yield simulated


def trained_once(client):
    model = client.model("counts", optimizer=paramserver.sgd(1.0), initial={"w": np.zeros(1, np.float32)}, rank=0)
    model.push_pull(PLUS_ONE).result()
    sleep(1)  # Every replica applies the step.
    return model


def kill_all_but(cluster, survivor):
    killed = [machine for number, machine in enumerate(cluster.machines) if number != survivor]
    for machine in killed:
        machine.kill("the test")
    return killed


@pytest.mark.parametrize("survivor", range(NODES))
def test_a_push_fails_at_its_timeout_and_completes_once_the_majority_returns(cluster, client, survivor):
    """One of the survivors is the leader of the model's group."""
    model = trained_once(client)
    killed = kill_all_but(cluster, survivor)
    with pytest.raises(DeadlineExceeded):
        model.push_pull(PLUS_ONE, timeout=3).result()
    assert model.step == 1
    killed[0].start()
    model.wait()
    assert list(model.pull()["w"]) == [2]


@pytest.mark.parametrize("survivor", range(NODES))
def test_a_new_reader_opens_the_model_and_reads_it_on_the_survivor(cluster, client, survivor):
    trained_once(client)
    kill_all_but(cluster, survivor)
    sleep(3)  # A surviving leader steps down.
    reader = cluster.connect().model("counts", consistency=paramserver.ALLOW_STALE, timeout=5)
    weights = reader.pull(timeout=5)
    assert (list(weights["w"]), weights.confirmed) == ([1], False)
    with pytest.raises(DeadlineExceeded):
        reader.pull(consistency=paramserver.LINEARIZABLE, timeout=1)


@pytest.mark.parametrize("survivor", range(NODES))
def test_by_default_a_model_does_not_open_on_the_survivor(cluster, client, survivor):
    """The survivor cannot know whether the name still belongs to that model."""
    trained_once(client)
    kill_all_but(cluster, survivor)
    sleep(3)
    with pytest.raises(DeadlineExceeded, match=r"paramserver\.ALLOW_STALE"):
        cluster.connect().model("counts", timeout=5)
