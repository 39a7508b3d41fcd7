"""Selects the samples that a rank trains on in each step.

Each epoch has its own permutation of the samples, which depends only on the seed and the epoch. The ranks take
consecutive slices of it. For example, with 2 ranks and batches of 64, rank 1 takes positions 64 to 127 in step 0 and
192 to 255 in step 1. A run with more ranks therefore sees the same samples in fewer steps.

A batch depends only on (data, seed, step, rank, ranks, size), so a restarted rank computes the same batch again (S7
restarted-rank).
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from paramserver.worker.bundled.data.augment import Augmentation
from paramserver.worker.bundled.data.dataset import Dataset, FloatArray, IntArray
from paramserver.worker.bundled.data.philox import words

_ORDER = 3
"""The `domain` argument of `philox.words`, which gives the permutations their own random stream."""
_KEPT = 2
"""The number of cached permutations. A batch can span the boundary between two epochs."""


@dataclass(frozen=True, slots=True)
class ImageBatch:
    """Augmented and normalised float32 images [size, height, width], and their int64 labels [size]."""

    images: FloatArray
    labels: IntArray


class Batches:
    """Builds the batches of one rank. It is not thread-safe."""

    def __init__(
        self, data: Dataset, *, seed: int, rank: int, ranks: int, size: int, augmentation: Augmentation
    ) -> None:
        self._data = data
        self._seed, self._rank, self._ranks, self._size = seed, rank, ranks, size
        self._augmentation = augmentation
        self._orders: dict[int, IntArray] = {}

    def make(self, step: int) -> ImageBatch:
        epochs, samples = self.places(step)
        data = self._data
        images = data.scaled(data.training.pixels[samples])
        images = self._augmentation.apply(images, self._seed, epochs, samples)
        return ImageBatch(data.normalised(images), data.training.labels[samples])

    def places(self, step: int) -> tuple[IntArray, IntArray]:
        """Return the epoch and the sample index of each row of the batch."""
        count = len(self._data.training)
        position = (step * self._ranks + self._rank) * self._size
        epochs, places = np.divmod(np.arange(position, position + self._size, dtype=np.int64), count)
        samples = np.empty(self._size, np.int64)
        for epoch in range(int(epochs[0]), int(epochs[-1]) + 1):
            here = epochs == epoch
            samples[here] = self._order(epoch)[places[here]]
        return epochs, samples

    def _order(self, epoch: int) -> IntArray:
        if epoch not in self._orders:
            while len(self._orders) >= _KEPT:
                del self._orders[min(self._orders)]
            samples = np.arange(len(self._data.training), dtype=np.int64)
            drawn = words(self._seed, _ORDER, np.full_like(samples, epoch), samples, 2).astype(np.uint64)
            # A stable sort by 64 random bits gives the same permutation on every machine.
            self._orders[epoch] = np.argsort((drawn[:, 0] << np.uint64(32)) | drawn[:, 1], kind="stable")
        return self._orders[epoch]
