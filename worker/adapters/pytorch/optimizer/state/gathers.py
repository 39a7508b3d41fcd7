"""Remembers the results of an iteration's gathers, for an iteration with several steps.

The servers keep a gather for only two steps. A restarted rank that repeats a longer iteration would wait forever for
values that the other ranks sent long ago. The records of such an iteration therefore hold the results.
"""

from __future__ import annotations

import sys
import weakref
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from paramserver.worker import plain_data
from paramserver.worker.api.model.gather import Gathered
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.api.model.steps import ModelSteps

TOO_LARGE = (
    "this restarted rank repeats an iteration whose gathers did not fit into the 1 MiB of tracked state; gather less "
    "data in an iteration with several steps, or use paramserver.torch.Run"
)

_of_model: weakref.WeakKeyDictionary[ModelSteps, RememberedGathers] = weakref.WeakKeyDictionary()

Name = tuple[int, str]
"""The model's step at the time of a gather, and a text that tells it from the other gathers of that step."""


def remembered(steps: ModelSteps, call: str, gather: Callable[[], Gathered]) -> Gathered:
    """Return the result that this gather had before a restart, or else make the gather."""
    if (own := _of_model.get(steps)) is None:
        return gather()
    name = steps.step, f"{call}/{own.counts[steps.step, call]}"
    if name not in own.results:
        found = gather()
        own.results[name] = plain_data.dumps([list(found.ranks), list(found)], "a gather", sys.maxsize)
    else:
        found = Gathered(dict(zip(*plain_data.loads(own.results[name]), strict=True)))
    own.counts[steps.step, call] += 1
    return found


class RememberedGathers:
    def __init__(self) -> None:
        self.results: dict[Name, bytes] = {}
        self.counts = Counter[Name]()
        self._model: Model | None = None
        self._omitted_before = 0
        """The restored record lacks the results before this step, because they were too large."""

    def attach(self, model: Model) -> None:
        """Remember the results of `model.gather` until `close`."""
        steps, original = steps_of(model), model.gather

        def gather(value: Any, *, step: int, key: str = "", timeout: float | None = None) -> Gathered:
            return remembered(steps, f"{step}/{key}", lambda: original(value, step=step, key=key, timeout=timeout))

        self._model, _of_model[steps], vars(model)["gather"] = model, self, gather

    def close(self) -> None:
        if self._model is not None:
            vars(self._model).pop("gather", None)
            del _of_model[steps_of(self._model)]
        self._model = None

    def forget_before(self, step: int) -> None:
        self.results = {name: one for name, one in self.results.items() if name[0] >= step}
        self.counts = Counter({name: count for name, count in self.counts.items() if name[0] >= step})

    def between(self, first: int, last: int) -> list[list[Any]]:
        """Return the results from step `first` until before step `last`, in the form that `restore` takes."""
        return [[*name, one] for name, one in self.results.items() if first <= name[0] < last]

    @property
    def cause(self) -> str:
        """Why a gather that is repeated now may never complete, or ""."""
        return TOO_LARGE if self._model is not None and self._model.step < self._omitted_before else ""

    def restore(self, stored: Iterable[list[Any]], omitted_before: int) -> None:
        self._omitted_before = omitted_before
        self.results |= {(step, call): result for step, call, result in stored}
