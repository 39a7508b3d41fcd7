"""Implements a weight transfer backend for vLLM 0.33, which loads weights that were published to the servers.

Each vLLM worker pulls the requested version, checks its digest, names and shapes, and only then loads it. If an update
fails, the worker's weights stay as they were.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from vllm.distributed.weight_transfer.base import (
    WeightTransferEngine,
    WeightTransferInitInfo,
    WeightTransferUpdateInfo,
)

from paramserver.errors import DeadlineExceeded, FailedPrecondition, NotFound
from paramserver.model.spec import Mode
from paramserver.worker.api.arguments import check_version
from paramserver.worker.api.client.client import Client, connect
from paramserver.worker.publish.names import unwrapped
from paramserver.worker.publish.subscriber import Subscriber, Weights
from paramserver.worker.publish.version_reader import LOOK_S

if TYPE_CHECKING:
    import torch

TIMEOUT_S = 270.0
"""The default timeout of an update. It is shorter than the 300 s timeout of vLLM's HTTP client."""
APPEAR_S = 5.0
"""How long to wait for a version that is not published yet. vLLM cannot generate tokens during this wait."""


@dataclass
class SourceInfo(WeightTransferInitInfo):
    """The source from which the backend pulls weights.

    Attributes:
        servers: The servers' addresses, as for `paramserver.connect`.
        name: The name under which the weights are published.
        strict: If true, two more cases are rejected: weights that fill only part of a parameter, and weights that are
            larger than the model expects.
    """

    servers: str
    name: str
    strict: bool = True


@dataclass
class UpdateInfo(WeightTransferUpdateInfo):
    """A request to load one version.

    Attributes:
        version: The published version.
        timeout: The time limit for the pull, in seconds.
        load: If false, only pull and check the version. The next request can then load it without another pull,
            provided that it comes before `finish_weight_update`.
    """

    version: int
    timeout: float | None = None
    load: bool = True


class Engine(WeightTransferEngine[SourceInfo, UpdateInfo]):
    init_info_cls = SourceInfo
    update_info_cls = UpdateInfo

    _client: Client | None = None
    _subscriber: Subscriber | None = None
    _strict = True
    _prepared: Weights | None = None
    _checked: object = None
    """The model and the tensor shapes of the last successful check. The check is skipped while both stay the same."""

    def init_transfer_engine(self, init_info: SourceInfo) -> None:
        self.shutdown()
        self._client = connect(init_info.servers)
        self._subscriber = Subscriber(self._client, init_info.name)
        self._strict = init_info.strict

    def start_weight_update(self) -> None:
        """Begin an update. The model is not modified until the weights have arrived."""
        self._prepared = None

    def receive_weights(self, update_info: UpdateInfo) -> None:
        weights, self._prepared = self._prepared, None
        if weights is None or weights.version != update_info.version:
            weights = self._pull(update_info.version, TIMEOUT_S if update_info.timeout is None else update_info.timeout)
            self._check(weights)
        if update_info.load:
            self._load(weights)
        else:
            self._prepared = weights

    def finish_weight_update(self) -> None:
        self._prepared = None

    def shutdown(self) -> None:
        if self._client is not None:
            self._client.close()
        self._client = self._subscriber = self._prepared = self._checked = None

    def _pull(self, version: int, timeout_s: float) -> Weights:
        if self._client is None or self._subscriber is None:
            raise FailedPrecondition("the backend is not initialized", "call init_weight_transfer_engine first")
        check_version("version", version)
        name, began = self._subscriber.name, time.monotonic()

        def left_s() -> float:
            return max(0.001, began + timeout_s - time.monotonic())

        while True:
            with contextlib.suppress(NotFound):
                found = self._client.describe(name, timeout=left_s())
                if found.spec.mode is not Mode.PUBLISHED or any(one.version >= version for one in found.published):
                    return self._subscriber.pull(version=version, timeout=left_s())
            if time.monotonic() - began + LOOK_S >= min(APPEAR_S, timeout_s):
                raise DeadlineExceeded(
                    f"version {version} of {name!r} is not published", "update vLLM after publish() has returned"
                )
            time.sleep(LOOK_S)

    def _tensors(self, weights: Weights) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield the tensors by name, moving each to the device only when it is needed.

        The names are sorted, so vLLM receives one layer at a time. This matters because vLLM needs extra memory for
        every layer that is partly loaded.
        """
        names = unwrapped(weights)
        return ((names[name], tensor.to(self.device)) for name, tensor in weights.torch().items())

    def _check(self, weights: Weights) -> None:
        from paramserver.worker.publish.vllm_check import check

        layout = (self.model, {name: tensor.shape for name, tensor in weights.torch().items()})
        if layout != self._checked:
            ranks = math.prod(getattr(self.parallel_config, f"{kind}_parallel_size", 1) for kind in ("tensor", "data"))
            check(self.model, self._tensors(weights), strict=self._strict, ranks=ranks)
            self._checked = layout

    def _load(self, weights: Weights) -> None:
        """Load the weights through vLLM's own reload path, which merges, splits and quantizes tensors.

        If loading fails, for example for lack of GPU memory, restore the old values from a copy in host memory.
        """
        from vllm.model_executor.model_loader.reload import finalize_layerwise_reload, initialize_layerwise_reload
        from vllm.model_executor.model_loader.reload.layerwise import get_layerwise_info

        model: Any = self.model
        saved = [(one, one.data.to("cpu", copy=True)) for one in (*model.parameters(), *model.buffers())]
        try:
            initialize_layerwise_reload(model)
            model.load_weights(self._tensors(weights))
            finalize_layerwise_reload(model, self.model_config)
        except BaseException:
            for tensor, values in saved:
                tensor.data.copy_(values)
            # Reset the load counters. Otherwise, vLLM would complete a half-loaded layer with uninitialized memory.
            for layer in model.modules():
                get_layerwise_info(layer).load_numel = 0
            finalize_layerwise_reload(model, self.model_config)
            raise
