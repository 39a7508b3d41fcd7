"""Defines the card of a bundled classifier: everything that is needed to interpret its weights (M7 model-card).

The worker that creates a model stores the card in the model's spec, from where it reaches checkpoints and exports.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from typing import Self

import numpy as np

from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data.convert import USUAL_RANGES, Range
from paramserver.worker.bundled.data.dataset import Dataset

_KIND = {"kind": "image classifier", "format": 1}
ADVICE = "pass the original --data, or train another model with --model-name NAME"


@dataclass(frozen=True, slots=True)
class Card:
    """The architecture, the classes and the normalization of a classifier."""

    network: str
    hidden: tuple[int, ...]
    """The sizes of the hidden layers of an "mlp"."""
    image: tuple[int, int]
    classes: int
    names: tuple[str, ...]
    """The name of each class. It is empty if the labels are numbers."""
    pixel_range: Range
    """The input values that are scaled to 0 and 1."""
    mean: float
    deviation: float
    """`mean` and `deviation` normalize the scaled pixels."""

    @classmethod
    def of(cls, data: Dataset, network: str, hidden: tuple[int, ...]) -> Self:
        return cls(
            network=network,
            hidden=hidden if network == "mlp" else (),
            image=data.image,
            classes=data.classes,
            names=data.class_names,
            pixel_range=_range_of(data),
            mean=float(data.mean),
            deviation=float(data.deviation),
        )

    def to_json(self) -> str:
        return json.dumps(_KIND | asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Parse the result of `to_json`, and ignore unknown keys. Raises InvalidArgument."""
        try:
            fields = json.loads(text)
            if {key: fields[key] for key in _KIND} != _KIND:
                raise ValueError(f"format {fields['format']} of {fields['kind']!r} is unknown")
            (height, width), (low, high) = fields["image"], fields["pixel_range"]
            return cls(
                network=fields["network"],
                hidden=tuple(map(int, fields["hidden"])),
                image=(int(height), int(width)),
                classes=int(fields["classes"]),
                names=tuple(map(str, fields["names"])),
                pixel_range=(float(low), float(high)),
                mean=float(fields["mean"]),
                deviation=float(fields["deviation"]),
            )
        except (ValueError, KeyError, TypeError) as error:
            cause = f"the model's card cannot be read: {error!r}"
            raise InvalidArgument(cause[:300], "upgrade paramserver if a newer release has trained it") from None

    def applied_to(self, data: Dataset) -> Dataset:
        """Return `data` with this card's normalization, so that training on other images keeps the card true.

        Raises InvalidArgument if the images have another size.
        """
        if data.image != self.image:
            sizes = [" x ".join(map(str, one)) for one in (self.image, data.image)]
            raise InvalidArgument(f"the model takes images of {sizes[0]}, and the data has {sizes[1]}", ADVICE)
        mean, deviation = self.mean, self.deviation
        own = _range_of(data)
        # The usual ranges both mean black to white. In any other range, equal values must remain equal inputs.
        if own != self.pixel_range and not {own, self.pixel_range} <= set(USUAL_RANGES):
            span, own_span = self.pixel_range[1] - self.pixel_range[0], own[1] - own[0]
            mean, deviation = (mean * span + self.pixel_range[0] - own[0]) / own_span, deviation * span / own_span
        return replace(data, mean=np.float32(mean), deviation=np.float32(deviation))


def _range_of(data: Dataset) -> Range:
    low, high = data.source_range or (0, data.pixel_max)
    return float(low), float(high)
