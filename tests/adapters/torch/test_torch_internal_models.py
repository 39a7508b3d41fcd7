"""Tests how deletion and backups treat the internal models of a run."""

import subprocess
import sys

import numpy as np
import pytest
import torch

import paramserver
from paramserver.lab.cluster import Cluster
from paramserver.server.catalogue.backups.pins import PINS_MAX
from paramserver.torch import DistributedOptimizer, Embedding
from tests.adapters.torch.own import Average
from tests.adapters.torch.ranks import Job

ZEROS = {"unused": np.zeros(1, np.float32)}


def train_once(net, optimizer, inputs=None):
    optimizer.zero_grad()
    net(torch.ones(4) if inputs is None else inputs).square().sum().backward()
    optimizer.step()


def test_deleting_a_model_deletes_its_internal_models(servers):
    """Deleting a model also deletes its buffer, epoch and Lightning models, so a recreated model has new buffers."""
    job = Job(servers)
    with paramserver.connect(servers) as client:
        for mean in (1.0, 2.0):
            net = torch.nn.Linear(4, 1)
            net.register_buffer("mean", torch.tensor(mean))
            with job.wrap(torch.optim.SGD(net.parameters()), net.named_parameters()) as optimizer:
                optimizer.broadcast_buffers(net)
            assert net.mean == mean
            for suffix in ("epochs", "lightning"):
                client.model(f"{job.name}.{suffix}", ZEROS, optimizer=paramserver.sgd(1.0), initial=ZEROS).close()
            client.delete(job.name)
            assert [model.name for model in client.models() if model.name.startswith(f"{job.name}.")] == []


def test_deleting_a_model_keeps_a_users_model_with_an_internal_name(servers):
    """A user creates the models NAME, NAME.epochs and NAME.buffers. Deleting NAME keeps the other two."""
    name = Job(servers).name
    with paramserver.connect(servers) as client:
        client.model(name, ZEROS, optimizer=paramserver.sgd(1.0), initial=ZEROS).close()
        client.model(f"{name}.epochs", ZEROS, optimizer=paramserver.sgd(0.5), initial=ZEROS).close()
        with client.model(f"{name}.buffers", ZEROS, optimizer=paramserver.sgd(1.0), initial=ZEROS, rank=0) as trained:
            trained.push_pull(ZEROS).result()
        client.delete(name)
        assert {f"{name}.epochs", f"{name}.buffers"} <= {model.name for model in client.models()}


def train_kind(client, kind, number, steps):
    """Train or resume one model, and return its module's state and its average."""
    torch.manual_seed(number)
    net = torch.nn.Sequential(*[Embedding(None, 4, max_rows=64)] * (kind == "table"), torch.nn.Linear(4, 4))
    own = (torch.optim.Adafactor if kind == "workers" else torch.optim.Adam)(net.parameters(), lr=0.1)
    mode = {"asp": paramserver.asp()}.get(kind, paramserver.bsp())
    with DistributedOptimizer(own, net, name=f"{kind}{number}", servers=client, mode=mode) as optimizer:
        average = Average(net) if kind == "average" else None
        optimizer.track(average=average)
        for _ in optimizer.model.steps(steps):
            train_once(net, optimizer, torch.tensor([3]) if kind == "table" else None)
            if average is not None:
                average.values += 1
    return net[-1].state_dict(), average and average.values


@pytest.mark.rotating(2, among="stored runs")
def test_backup_restores_more_models_than_the_pin_limit(tmp_path):
    """A backup has `PINS_MAX + 1` models of each kind. They all continue bit-identically on a new cluster."""
    numbers = range(PINS_MAX + 1)
    models = [(kind, number) for kind in ("workers", "average", "servers", "table", "asp") for number in numbers]

    def backup(action, cluster):
        command = ["-m", "paramserver", "backup", action, str(tmp_path / "backup"), "--servers", cluster.endpoints]
        result = subprocess.run([sys.executable, *command], capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr

    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints) as client:
        for model in models:
            train_kind(client, *model, steps=1)
        for number in numbers:
            with paramserver.Publisher(client, f"published{number}") as publisher:
                publisher.publish({"w": np.full(2, number, np.float32)}, version=1)
        backup("create", cluster)
        expected = [train_kind(client, *model, steps=2) for model in models]
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints) as client:
        backup("restore", cluster)
        torch.testing.assert_close([train_kind(client, *model, steps=2) for model in models], expected, rtol=0, atol=0)
        assert [paramserver.Subscriber(client, f"published{number}").pull()["w"][0] for number in numbers] == list(
            numbers
        )
