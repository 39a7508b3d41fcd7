"""Rules of the metadata leader that matter only if it is cut off, or if its caller is gone."""

import asyncio
from contextlib import closing

import numpy as np
import pytest

import paramserver
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.server.catalogue.reconciler import ShardReconciler
from paramserver.server.shard.machine.commands import DeleteShard
from tests.simulation.api.cluster import SimulatedCluster

WEIGHTS, SGD = {"w": np.ones(1, np.float32)}, paramserver.sgd(1.0)


@pytest.fixture
def cluster():
    with closing(SimulatedCluster(nodes=3, groups=1)) as simulated:
        simulated.run(simulated.start)
        yield simulated


def test_a_leader_without_a_quorum_renews_no_pin(cluster):
    """A save takes the renewal as proof that its pin has lasted (R4 pinned-step)."""

    def work():
        client = cluster.connect()
        model = client.model("m", initial=WEIGHTS, optimizer=SGD)._engine.model
        pin = client.run(client._catalogue.pin(model, None)).pin
        client.run(client._catalogue.renew(model, pin=pin))
        with cluster.cut_off(cluster.machines[:1]), cluster.cut_off(cluster.machines[1:2]), pytest.raises(TimeoutError):
            client.run(asyncio.wait_for(client._catalogue.renew(model, pin=pin), 1))

    cluster.run(work)


def test_a_change_opens_although_its_client_died_before_the_old_model_was_dropped(cluster, monkeypatch):
    """No request waits for the new model then, so the deletion must wake it (T13 readers-follow)."""
    run = ShardReconciler._run

    async def deleting_late(reconciler, group, command):
        if isinstance(command, DeleteShard):
            await asyncio.sleep(60)
        return await run(reconciler, group, command)

    def work():
        reader = cluster.connect().model("m", initial=WEIGHTS, optimizer=SGD)
        monkeypatch.setattr(ShardReconciler, "_run", deleting_late)
        changer, larger = cluster.connect(), WEIGHTS | {"b": np.ones(1, np.float32)}
        cluster.start_thread(lambda: changer.model("m", initial=larger, optimizer=SGD, change=paramserver.Change()))
        sleep(3)
        changer.kill()
        sleep(65)
        assert cluster.connect().model("m").pull()["b"] == reader.pull()["w"] == 1

    cluster.run(work)
