"""Records the data set on which a model was first trained, and compares the data of later workers with it."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self
from unicodedata import normalize

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.bundled.training.card import ADVICE, Card
from paramserver.worker.bundled.training.events import DataLoaded

KEY = "data set"
_ANY_STEP = 2**62


@dataclass(frozen=True, slots=True)
class FirstData:
    """The path, digest and class names of the data set on which a model was first trained."""

    source: str
    digest: str
    classes: list[str]

    @classmethod
    def from_record(cls, value: bytes) -> Self:
        fields = json.loads(value)
        return cls(fields["source"], fields["digest"], fields["classes"])


def first_data(model: Model, timeout: float) -> FirstData | None:
    """Return the model's record, or None if it has none. A reader's token cannot fetch it."""
    steps = steps_of(model)
    stored = [(one.step, one.rank) for one in steps.get_record(_ANY_STEP, "", 0, timeout)[1] if one.key == KEY]
    record = steps.get_record(_ANY_STEP, KEY, min(stored)[1], timeout)[0] if stored else None
    return None if record is None else FirstData.from_record(record.value)


def changed_classes(before: Sequence[str], now: Sequence[str]) -> str:
    """Describe the classes whose names differ, or return "". Labels that are numbers fit any names."""
    pairs = enumerate(zip(_composed(before), _composed(now), strict=False))
    return listed(f"class {at} was {old!r} and is {new!r}" for at, (old, new) in pairs if old != new)


def compare(model: Model, source: str, data: DataLoaded, timeout: float) -> str:
    """Return a warning if the model was first trained on other images, or else "". `source` is the data's path.

    More images of the same classes are a valid way to continue. Other class names would change the meaning of the
    model's outputs, so they raise InvalidArgument.
    """
    first = first_data(model, timeout)
    trained = f"model {model.spec.name!r} was first trained on {first.source if first else 'other data'}"
    # The card is as old as the model, whereas the record is missing until the first worker has stored it.
    names = Card.from_json(model.spec.card).names if model.spec.card else first.classes if first else ()
    if changed := changed_classes(names, data.class_names):
        raise InvalidArgument(f"{trained}, and {source} has other classes: {changed}", ADVICE)
    if first is None:
        own = {"source": source, "digest": data.digest, "classes": _composed(data.class_names)}
        steps_of(model).put_record(KEY, json.dumps(own).encode(), timeout).result()
    if first is None or first.digest == data.digest:
        return ""
    return f"{trained} (digest {first.digest[:8]}), and continues on other data; if that is a mistake, {ADVICE}"


def _composed(names: Sequence[str]) -> list[str]:
    return [normalize("NFC", one) for one in names]
