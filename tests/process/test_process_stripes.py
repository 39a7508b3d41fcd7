"""Striped models, staged sums and local updates through the NumPy API, on real servers."""

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.api.model.model import steps_of
from paramserver.worker.push.missing_weights import MissingWeights
from paramserver.worker.transport.this_host import on_this_host
from tests.process.small import SMALL
from tests.process.timeouts import CALM

INITIAL = {"w": np.linspace(-1, 1, 9000, dtype=np.float32), "b": np.ones(7, np.float32)}


@pytest.fixture(scope="module")
def cluster():
    with Cluster(options=ServerOptions(flags=(*SMALL.flags, *CALM))) as running:
        yield running


def opened(client, name, **options):
    settings = {"optimizer": paramserver.adamw(0.1), "block_bytes": 4096, "max_grad_norm": 1.0, "rank": 0, **options}
    return client.model(name, INITIAL, initial=INITIAL, **settings)


def gradient(step, rank=0):
    return {name: np.cos(values * (1 + step + 10 * rank)) for name, values in INITIAL.items()}


def train(model, until):
    for step in model.steps(until):
        weights = model.push_pull(gradient(step)).result()
    return weights.flat.tobytes()


def strides(client, name):
    return {shard.stride for shard in client.describe(name).shards}


def test_leader_kill_between_staging_and_release_is_bit_identical(cluster):
    """Two ranks train with and without a leader kill during a held step. Both runs and both ranks get equal weights."""
    with paramserver.connect(cluster.endpoints, timeout=100) as client:
        results = []
        for name in ("calm", "killed"):
            first, second = opened(client, name, ranks=2, local_update=True), opened(client, name, ranks=2, rank=1)
            steps = steps_of(first)
            for step in range(3):
                held = steps.result(steps.begin(None, None, hold=True))
                for tensor, values in gradient(step).items():
                    held.put(tensor, values)
                other = second.push_pull(gradient(step, 1))
                for tensor, mean in steps.mean_gradients(held, None):
                    np.testing.assert_array_equal(mean, (gradient(step)[tensor] + gradient(step, 1)[tensor]) / 2)
                if (name, step) == ("killed", 1):
                    cluster.kill(killed := cluster.leader_of(first.groups[0]))
                    cluster.start_server(killed)
                results += [held.finish().result().flat.tobytes(), other.result().flat.tobytes()]
        assert strides(client, "killed") == {3}
        assert results[0::2] == results[1::2]
        assert results[:6] == results[6:]


def test_local_update_follows_scheduled_learning_rate(cluster, caplog):
    """The rate of a model without parameter groups changes at step 1. Local and server updates give equal weights."""
    with paramserver.connect(cluster.endpoints, timeout=100) as client:
        models = [opened(client, f"rate {local}", max_grad_norm=None, local_update=local) for local in (False, True)]
        for model in models:
            model.set_learning_rate(0.5, from_step=1)
        assert train(models[0], 7) == train(models[1], 7)
        assert "did not match" not in caplog.text


def groups_read_nearby(monkeypatch):
    """Return a set that collects the groups whose weights a step reads from a follower."""
    groups, pull = set(), MissingWeights._pull_nearby

    def recorded(self, flight, shard):
        groups.update(group for group, one in flight.shards.items() if one is shard)
        return pull(self, flight, shard)

    monkeypatch.setattr(MissingWeights, "_pull_nearby", recorded)
    return groups


def test_weights_from_local_follower_are_correct(cluster, monkeypatch):
    """Each server in turn counts as local, so local followers exist wherever the leaders are. The client reads from
    those followers and gets the same weights as a worker that computes the update itself.
    """
    local_addresses = set()
    monkeypatch.setattr(MissingWeights, "nearby_bytes_min", 0)
    monkeypatch.setattr("paramserver.worker.api.client.client.on_this_host", lambda addresses: local_addresses)
    groups = groups_read_nearby(monkeypatch)
    with paramserver.connect(cluster.endpoints, timeout=100) as client:
        client._find_local_servers()
        model, reference = opened(client, "nearby"), opened(client, "far", local_update=True)
        cluster.await_leaders(model.groups)

        def followed_groups():
            return {group for group in model.groups if client.leaders()[group].address not in local_addresses}

        read_locally = set()
        for turn, address in enumerate(client.nodes.values(), start=1):
            local_addresses.clear()
            local_addresses.add(address)
            groups.clear()
            followed = followed_groups()
            assert train(model, 3 * turn) == train(reference, 3 * turn)
            assert groups >= followed & followed_groups()  # A leader may change during training.
            read_locally |= groups
        assert read_locally == set(model.groups)


def test_local_reads_work_with_more_groups_than_servers(monkeypatch):
    """The model just reaches the size threshold for local reads. All three of its groups are read locally."""
    monkeypatch.setattr(MissingWeights, "nearby_bytes_min", sum(array.nbytes for array in INITIAL.values()))
    with Cluster(1, options=ServerOptions(flags=(*SMALL.flags, *CALM, "--groups", "3"))) as single_node:
        with paramserver.connect(single_node.endpoints, timeout=100) as client:
            monkeypatch.setattr(client._replicas, "has_local_follower", lambda *_: True)
            groups = groups_read_nearby(monkeypatch)
            train(opened(client, "many groups"), 2)
            assert len(groups) == 3


def test_only_addresses_of_this_machine_are_local():
    assert on_this_host(["127.0.0.1:7101", "localhost:7102", "a..b:7103"]) == {"127.0.0.1:7101", "localhost:7102"}
