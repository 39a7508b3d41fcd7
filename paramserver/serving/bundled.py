"""Handles requests with a bundled network that `paramserver worker` has trained."""

from __future__ import annotations

from typing import Any

import numpy as np

from paramserver.worker.bundled.training.classifier import Classifier
from paramserver.worker.bundled.training.layers import Array


class Bundled:
    """The predictor for one version. It takes a list of images with the size and pixel range of the training data."""

    def __init__(self, classifier: Classifier) -> None:
        self._classifier = classifier

    def __call__(self, inputs: Any) -> list[dict[str, Any]]:
        classifier = self._classifier
        return classifier.predictions(classifier.logits([self._images(inputs)], classifier.card.pixel_range))

    def _images(self, inputs: Any) -> Array:
        """Check the posted images, and return them with the shape (n, height, width)."""
        height, width = self._classifier.card.image
        low, high = self._classifier.card.pixel_range
        expected = f"expected a list of images, each {height} rows of {width} pixels from {low:g} to {high:g}"
        try:
            images = np.asarray(inputs, np.float32)
        except ValueError, TypeError, OverflowError:
            raise ValueError(f"{expected}; got non-numeric values or rows of different lengths") from None
        if images.ndim != 3 or images.shape[1:] != (height, width):
            raise ValueError(f"{expected}; got {' x '.join(map(str, images.shape)) or 'a number'}")
        if images.size and not (images.min() >= np.float32(low) and images.max() <= np.float32(high)):
            raise ValueError(f"{expected}; got pixels from {images.min():g} to {images.max():g}")
        return images
