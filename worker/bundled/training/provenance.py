"""Records the data set on which a model was first trained, and compares the data of later workers with it."""

from __future__ import annotations

import json
from unicodedata import normalize

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.bundled.training.events import DataLoaded

KEY = "data set"
_ANY_STEP = 2**62
_ADVICE = "pass the original --data, or train another model with --model-name NAME"


def compare(model: Model, source: str, data: DataLoaded, timeout: float) -> str:
    """Return a warning if the model was first trained on other images, or else "". `source` is the data's path.

    More images of the same classes are a valid way to continue. Other class names would change the meaning of the
    model's outputs, so they raise InvalidArgument.
    """
    steps, names = steps_of(model), [normalize("NFC", one) for one in data.class_names]
    stored = [(one.step, one.rank) for one in steps.get_record(_ANY_STEP, "", 0, timeout)[1] if one.key == KEY]
    record = steps.get_record(_ANY_STEP, KEY, min(stored)[1], timeout)[0] if stored else None
    if record is None:
        own = {"source": source, "digest": data.digest, "classes": names}
        steps.put_record(KEY, json.dumps(own).encode(), timeout).result()
        return ""
    first = json.loads(record.value)
    trained = f"model {model.spec.name!r} was first trained on {first['source']}"
    if names and first["classes"] and names != first["classes"]:
        pairs = enumerate(zip(first["classes"], names, strict=False))
        changed = listed(f"class {at} was {old!r} and is {new!r}" for at, (old, new) in pairs if old != new)
        raise InvalidArgument(f"{trained}, and {source} has other classes: {changed}", _ADVICE)
    if first["digest"] == data.digest:
        return ""
    return f"{trained} (digest {first['digest'][:8]}), and continues on other data; if that is a mistake, {_ADVICE}"
