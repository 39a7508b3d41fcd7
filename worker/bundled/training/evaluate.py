"""Evaluates a network on held-out images: loss, accuracy, and precision and recall per class.

All values come from one pass over the images. An undefined value is None.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.worker.bundled.training.layers import Array, cross_entropy
from paramserver.worker.bundled.training.network import NeuralNetwork

IMAGES_AT_ONCE = 256
"""The batch size for evaluation. It limits memory, because a convolution's windows take nine times its input."""


@dataclass(frozen=True, slots=True)
class ClassFigures:
    """The results for one class.

    `images` counts the images with this label, and `taken` counts the images predicted as this class. `precision` is
    None if `taken` is 0, and `recall` is None if `images` is 0.
    """

    label: int
    precision: float | None
    recall: float | None
    images: int
    taken: int


@dataclass(frozen=True, slots=True)
class Evaluation:
    """The mean cross-entropy, the top-1 accuracy and the results per class."""

    loss: float
    accuracy: float
    classes: tuple[ClassFigures, ...]
    names: tuple[str, ...] = ()
    """The name of each class, if the data set has names."""


def evaluate(
    network: NeuralNetwork,
    weights: Mapping[str, Array],
    images: Array,
    labels: npt.NDArray[np.int64],
    *,
    classes: int,
    names: tuple[str, ...] = (),
    xp: Any = np,
    prepare: Callable[[Array], Array] = lambda images: images,
) -> Evaluation:
    """Evaluate `weights` on at least one image.

    `images` has the shape [n, height, width], and `labels` is a NumPy array [n]. `prepare` converts each slice of
    `images` to the network's input on the device of `xp`, so the images need not all be held as floats.
    """
    starts = range(0, len(labels), IMAGES_AT_ONCE)
    batches = (network.logits(weights, prepare(images[first : first + IMAGES_AT_ONCE])) for first in starts)
    return score(batches, labels, classes=classes, names=names, xp=xp)


def score(
    batches: Iterable[Array], labels: npt.NDArray[np.int64], *, classes: int, names: tuple[str, ...] = (), xp: Any = np
) -> Evaluation:
    """Compare the logits of consecutive batches of images with at least one label."""
    loss, first = 0.0, 0
    counts = np.zeros((classes, classes), np.int64)
    for logits in batches:
        some = labels[first : first + len(logits)]
        first += len(logits)
        losses, _ = cross_entropy(xp, logits, xp.asarray(some))
        loss += float(losses.sum(dtype=np.float64))
        taken = logits.argmax(axis=1)
        host = np.asarray(taken if xp is np else xp.asnumpy(taken), dtype=np.int64)
        counts += np.bincount(some * classes + host, minlength=classes * classes).reshape(classes, classes)
    return Evaluation(loss / len(labels), float(np.trace(counts)) / len(labels), figures(counts), names)


def figures(counts: npt.NDArray[np.int64]) -> tuple[ClassFigures, ...]:
    """Return the results per class from a confusion matrix, whose rows are labels and columns are predictions."""
    found = []
    for label in range(len(counts)):
        right, images, taken = (int(n) for n in (counts[label, label], counts[label].sum(), counts[:, label].sum()))
        precision = right / taken if taken else None
        recall = right / images if images else None
        found.append(ClassFigures(label, precision, recall, images, taken))
    return tuple(found)
