"""Tests the evaluation metrics: loss, accuracy, and per-class precision and recall."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.worker.bundled.training import evaluate as module
from paramserver.worker.bundled.training.evaluate import ClassFigures, evaluate, figures
from paramserver.worker.bundled.training.mlp import Mlp


def test_precision_and_recall_come_from_the_confusion_matrix() -> None:
    """Each class gets both metrics. A metric whose denominator is zero is None."""
    counts = np.array([[8, 2, 0, 0], [1, 9, 0, 0], [0, 0, 0, 0], [3, 1, 0, 0]])
    assert figures(counts) == (
        ClassFigures(0, 8 / 12, 8 / 10, 10, 12),
        ClassFigures(1, 9 / 12, 9 / 10, 10, 12),
        ClassFigures(2, None, None, 0, 0),  # Absent and never predicted.
        ClassFigures(3, None, 0.0, 4, 0),  # Present but never predicted.
    )


def test_evaluation_is_independent_of_the_batch_size(monkeypatch: pytest.MonkeyPatch) -> None:
    """The loss and accuracy of 50 images match a direct computation, both in one batch and in batches of seven."""
    network = Mlp((6, 5, 3))
    weights = network.initial(1)
    random = np.random.default_rng(2)
    images, labels = random.normal(size=(50, 2, 3)).astype(np.float32), random.integers(0, 3, 50)
    unbatched = evaluate(network, weights, images, labels, classes=3)
    logits = network.logits(weights, images).astype(np.float64)
    expected = -(logits[np.arange(50), labels] - np.log(np.exp(logits).sum(axis=1))).mean()
    assert unbatched.loss == pytest.approx(expected, rel=1e-6)
    assert unbatched.accuracy == (logits.argmax(axis=1) == labels).mean()
    assert [per_class.images for per_class in unbatched.classes] == np.bincount(labels, minlength=3).tolist()
    monkeypatch.setattr(module, "IMAGES_AT_ONCE", 7)
    batched = evaluate(network, weights, images, labels, classes=3)
    assert (batched.accuracy, batched.classes) == (unbatched.accuracy, unbatched.classes)
    assert batched.loss == pytest.approx(unbatched.loss, rel=1e-6)
