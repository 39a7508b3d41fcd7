"""A mock model, a mock vLLM worker and a cluster fixture for the vLLM tests."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from vllm.config.weight_transfer import WeightTransferConfig
from vllm.distributed.weight_transfer import WeightTransferEngineFactory
from vllm.model_executor.model_loader.reload import record_metadata_for_reloading

import paramserver
import paramserver.vllm
from paramserver.lab.cluster import Cluster
from tests.process.small import SMALL


class Net(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.up = torch.nn.Linear(4, 8, dtype=torch.bfloat16)
        self.down = torch.nn.Linear(8, 4, dtype=torch.bfloat16)

    def load_weights(self, weights: Iterable[tuple[str, torch.Tensor]]) -> set[str]:
        mine = dict(self.named_parameters())
        loaded = set()
        for name, tensor in weights:
            loader = getattr(mine[name], "weight_loader", lambda to, values: to.data.copy_(values))
            loader(mine[name], tensor)
            loaded.add(name)
        return loaded


class Worker:
    """A mock vLLM worker that implements the four calls of `VLLMWeightSyncClient`."""

    def __init__(self, model: Any = None, config: Any = None) -> None:
        self.model = model or Net()
        record_metadata_for_reloading(self.model)
        config = config or SimpleNamespace(parallel_config=None, model_config=SimpleNamespace(dtype=torch.bfloat16))
        self.engine = WeightTransferEngineFactory.create_engine(
            WeightTransferConfig(backend=paramserver.vllm.BACKEND), config, torch.device("cpu"), self.model
        )
        self.version: str | None = None

    def init_weight_transfer_engine(self, init_info: dict[str, Any]) -> None:
        self.engine.init_transfer_engine(self.engine.parse_init_info(init_info))

    def start_weight_update(self) -> None:
        self.engine.start_weight_update()

    def update_weights(self, update_info: Any) -> None:
        self.engine.receive_weights(self.engine.parse_update_info(update_info))

    def finish_weight_update(self, weight_version: str | None = None) -> None:
        self.engine.finish_weight_update()
        self.version = weight_version


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, options=SMALL) as running:
        running.await_leaders(range(2))
        yield running
