"""Tests for the vLLM weight transfer backend, created through vLLM's own factory.

vLLM needs a GPU to run models, so the model and the worker are mocks from vllm_helpers.py.
"""

from __future__ import annotations

from importlib.metadata import entry_points

import pytest
import torch
from vllm.distributed.weight_transfer import WeightTransferEngineFactory
from vllm.distributed.weight_transfer.base import VLLMWeightSyncClient

import paramserver
import paramserver.vllm
from paramserver.lab.cluster import Cluster
from tests.adapters.llm.vllm_helpers import Net, Worker
from tests.adapters.llm.vllm_helpers import cluster as cluster


def test_vllm_plugin_registers_the_backend() -> None:
    (plugin,) = [
        entry_point for entry_point in entry_points(group="vllm.general_plugins") if entry_point.name == "paramserver"
    ]
    for _ in range(2):  # vLLM may load a plugin more than once
        plugin.load()()
    assert paramserver.vllm.BACKEND in WeightTransferEngineFactory._registry


def test_workers_load_the_requested_version(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two workers load versions 1 and 2. After a rollback, requesting version 2 times out and changes nothing."""
    paramserver.vllm.register()
    trained, workers = Net(), [Worker(), Worker()]
    with paramserver.connect(cluster.endpoints, timeout=30) as client:
        with paramserver.Publisher(client, "policy") as publisher:
            for worker in workers:
                assert isinstance(worker, VLLMWeightSyncClient)
                worker.init_weight_transfer_engine({"servers": cluster.endpoints, "name": "policy"})
            for version in (1, 2):
                with torch.no_grad():
                    trained.up.weight += version
                publisher.publish(trained.state_dict(), version=version)
                for worker in workers:
                    paramserver.vllm.update(worker, version)
                    assert worker.version == str(version)
                    for name, tensor in trained.state_dict().items():
                        assert torch.equal(worker.model.state_dict()[name], tensor), name
            publisher.rollback(to=1)
            monkeypatch.setattr("paramserver.worker.adapters.vllm.APPEAR_S", 0.1)
            with pytest.raises(paramserver.errors.DeadlineExceeded, match="version 2 of 'policy' is not published"):
                paramserver.vllm.update(workers[0], 2)
            assert torch.equal(workers[0].model.up.weight, trained.up.weight), "the weights must not change"
    for worker in workers:
        worker.engine.shutdown()


def test_unknown_option_and_update_before_init_are_rejected() -> None:
    worker = Worker()
    with pytest.raises(ValueError, match="nmae"):
        worker.init_weight_transfer_engine({"servers": "127.0.0.1:1", "nmae": "policy"})
    with pytest.raises(paramserver.errors.FailedPrecondition, match="backend is not initialized"):
        worker.update_weights({"version": 1})
