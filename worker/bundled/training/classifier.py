"""Classifies images with the weights of a bundled network and their card, for `serve` and `predict`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data import convert
from paramserver.worker.bundled.data.checks import PIXEL_MAX, OnBadRows
from paramserver.worker.bundled.data.convert import Range, Rows
from paramserver.worker.bundled.data.dataset import BadRows
from paramserver.worker.bundled.training.card import Card
from paramserver.worker.bundled.training.evaluate import IMAGES_AT_ONCE, Evaluation, score
from paramserver.worker.bundled.training.layers import Array
from paramserver.worker.bundled.training.network import build

_FRACTIONS = (0.0, 1.0)


@dataclass(frozen=True, slots=True)
class Classified:
    """The result for a file.

    Each prediction has the image's place in the file, and its label if it has one. `evaluation` covers the images with
    labels, and is None if there are none. `notes` describe how the file was interpreted.
    """

    predictions: list[dict[str, Any]]
    evaluation: Evaluation | None
    skipped: list[BadRows]
    notes: list[str]


class Classifier:
    """One version of a bundled network."""

    def __init__(self, card: Card, weights: Mapping[str, Array]) -> None:
        """Raises ValueError if the weights do not fit the card."""
        self.card = card
        self._weights = {name: np.asarray(values, np.float32) for name, values in weights.items()}
        self._network = build(card.network, card.image, card.classes, card.hidden)
        if self._network.shapes() != {name: values.shape for name, values in self._weights.items()}:
            size = " x ".join(map(str, card.image))
            raise ValueError(f"the weights do not fit a bundled network for {card.classes} classes and {size} pixels")

    def normalized(self, images: Array, pixel_range: Range) -> Array:
        """Convert images [n, height, width] to the network's input, as the worker does."""
        low, high = pixel_range
        scaled = (images.astype(np.float32) - np.float32(low)) / np.float32(high - low)
        return (scaled - np.float32(self.card.mean)) / np.float32(self.card.deviation)

    def logits(self, chunks: Iterable[Array], pixel_range: Range) -> Array:
        """Return the logits [n, classes] for all images of `chunks`."""
        found = [np.empty((0, self.card.classes), np.float32)]
        for chunk in chunks:
            for first in range(0, len(chunk), IMAGES_AT_ONCE):
                images = self.normalized(chunk[first : first + IMAGES_AT_ONCE], pixel_range)
                found.append(self._network.logits(self._weights, images))
        return np.concatenate(found)

    def predictions(self, logits: Array) -> list[dict[str, Any]]:
        """Return the most likely class of each image, with its probability, and its name if it has one."""
        probabilities = 1 / np.exp(logits - logits.max(axis=1, keepdims=True)).sum(axis=1)
        pairs = zip(logits.argmax(axis=1).tolist(), probabilities.tolist(), strict=True)
        found: list[dict[str, Any]] = [{"class": best, "probability": round(share, 6)} for best, share in pairs]
        return [one | {"name": self.card.names[one["class"]]} for one in found] if self.card.names else found

    def classify(self, rows: Rows, bad_rows: OnBadRows) -> Classified:
        """Classify the images of a file. Raises InvalidArgument for invalid rows, unless they may be skipped."""
        card, notes = self.card, list(rows.notes)
        least, most = convert.extremes_of(rows)
        low, high = self._pixel_range(rows, least, most)
        if (low, high) != card.pixel_range:
            notes.append(f"pixel range {low:g} to {high:g}")
        labels = convert.class_numbers(rows, card.names, card.classes)
        unknown = rows.has_label & (labels < 0)
        if unknown.any() and labels.max() < 0:  # Such a column or directory holds something else, such as file names.
            example = str(rows.labels[unknown][0])
            notes.append(f"ignored the labels, such as {example!r:.40}, because none is a class of the model")
            unknown[:] = False
        in_range = (least >= low) & (most <= high)
        bad = rows.bad + convert.label_problems(rows, unknown, card.names, card.classes)
        bad += convert.range_problems(rows, ~in_range, (low, high))
        keep = in_range & ~unknown
        if bad and (bad_rows == "refuse" or not keep.any()):
            hint = "fix the file, or ignore these rows with --bad-rows skip" if keep.any() else "no valid row is left"
            raise InvalidArgument("; ".join(map(str, bad)), hint)

        logits, labels = self.logits(convert.gray_chunks(rows, keep), (low, high)), labels[keep]
        places = (rows.places[row] for row in np.flatnonzero(keep).tolist())
        predictions = [
            {"image": place, **prediction, **({"label": label} if label >= 0 else {})}
            for place, prediction, label in zip(places, self.predictions(logits), labels.tolist(), strict=True)
        ]
        known = labels >= 0
        if not known.any():
            return Classified(predictions, None, bad, notes)
        evaluation = score([logits[known]], labels[known], classes=card.classes, names=card.names)
        return Classified(predictions, evaluation, bad, notes)

    def _pixel_range(self, rows: Rows, least: Array, most: Array) -> Range:
        """Return the values for black and white in a file.

        They are those of the training data, except in image files, and if only one of the two has fractions of 1.
        """
        trained = self.card.pixel_range
        if rows.rendered:
            return 0, PIXEL_MAX
        if rows.eight_bit:
            own: Range | None = (0, PIXEL_MAX)
        else:
            own = convert.usual_range(least, most) if (most > least).any() else None
        return own if own is not None and trained[0] == 0 and _FRACTIONS in (own, trained) else trained
