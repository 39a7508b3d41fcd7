"""Uploads this rank's share of the weights, for an optimizer that runs on the workers (`worker_update.py`)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from paramserver.worker.adapters.pytorch.common.staging import copy_to_host
from paramserver.worker.adapters.pytorch.optimizer.deadlocks import Deadlocks
from paramserver.worker.adapters.pytorch.optimizer.weights.module_weights import ModuleWeights
from paramserver.worker.adapters.pytorch.resume.snapshot import digests_of
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.api.model.shares import Shares

_UPLOAD = "the upload of the weights"


class WeightShares(Shares):
    """Uploads only the blocks whose parameters have changed since the last upload."""

    def __init__(self, model: Model, weights: ModuleWeights, deadlocks: Deadlocks, timeout: float | None) -> None:
        super().__init__(model, timeout)
        self._weights, self._deadlocks = weights, deadlocks
        deadlocks.counters[_UPLOAD] = lambda: self.version
        self._values = np.empty(steps_of(model).layout.elements, np.float32)
        self.digests: dict[str, bytes] = {}
        """The digest of each parameter in the newest uploaded version."""
        self._pending: tuple[list[int], dict[str, bytes], str, dict[str, Any]] | None = None
        """The pending upload, as (changed blocks, parameter digests, digest of the whole state, changed buffers)."""

    def current_digests(self) -> dict[str, bytes]:
        named = self._weights.parameters
        return dict(zip(named, map(bytes.fromhex, digests_of(list(named.values()))), strict=True))

    def capture(self, digests: dict[str, bytes], state_digest: str, buffers: dict[str, Any]) -> None:
        """Copy this rank's share for a later `upload`. `digests` is the result of `current_digests`."""
        self._pending = self._copy_weights(digests), digests, state_digest, buffers

    def _copy_weights(self, digests: Mapping[str, bytes]) -> list[int]:
        """Copy this rank's changed blocks into the upload buffer, and return their numbers."""
        layout, values, blocks = steps_of(self.model).layout, torch.from_numpy(self._values), []
        flat: tuple[int, torch.Tensor] | None = None
        pairs = []
        for block in self.own_blocks():
            names = {at: layout.spec.tensors[at].name for at in layout.tensors_in(block)}
            if all(digests[name] == self.digests.get(name) for name in names.values()):
                continue
            blocks.append(block)
            for at, name in names.items():
                if flat is None or flat[0] != at:
                    flat = at, self._weights.parameters[name].detach().reshape(-1)
                place, bounds = layout.tensor_slice(at), layout.block_slice(block)
                low, high = max(place.start, bounds.start), min(place.stop, bounds.stop)
                pairs.append((values[low:high], flat[1][low - place.start : high - place.start]))
        copy_to_host(pairs)
        return blocks

    def upload(self) -> bool:
        """Start uploading the captured share. Return False if there is none."""
        if self._pending is None:
            return False
        blocks, digests, digest, buffers = self._pending
        self.start(self._values, blocks, digest, buffers)
        self._pending, self.digests = None, digests
        return True

    def wait(self, timeout: float | None = None) -> None:
        if self.in_flight:
            with self._deadlocks.waiting(self.model, _UPLOAD, self.version):
                super().wait(timeout)
