"""Names each collective call by its place in the script, so that a restarted rank gives it the same name.

A restarted rank runs the set-up code again, jumps to the beginning of a step, and continues from there. Calls are
therefore counted within sections whose beginnings every process sees:

- The set-up, and the code after each training loop. The launch's model keeps these calls, because every restart
  repeats them.
- The code between the beginning of an epoch and its first batch. A restart repeats it in the middle of the epoch, also
  in a later launch, so the model NAME.epochs keeps these calls.
- A step, until the next section begins. The trained model keeps these calls for as long as the step can be repeated.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from dataclasses import dataclass

from paramserver.worker.api.model_steps import ModelSteps

EPOCHS_SUFFIX = ".epochs"
MARK_STEPS = (
    "write the loop as `for step in optimizer.model.steps(n)`, or call optimizer.begin_step() first in each iteration"
)


class Ambiguous(Exception):
    """A restarted rank could mistake this call for another."""


@dataclass(frozen=True, slots=True)
class Place:
    key: str
    description: str
    steps: ModelSteps | None = None
    """The trained model, for a call in a step."""
    step: int = 0
    model: str | None = None
    """The name of the model that keeps a call outside the steps. None is the launch's model."""


_SET_UP = Place("", "the set-up")


class Places:
    def __init__(self) -> None:
        self._section = _SET_UP
        self._counts: Counter[Place] = Counter()
        self._outside: set[str] = set()
        """The call sites that were used outside the steps."""
        self._unmarked = False
        """Whether a step was made that had no beginning."""
        self._explicit: ModelSteps | None = None
        """The model whose loop marks the beginnings of its steps, so that fetching a batch does not."""
        self._early = False
        """Whether a call was made between the first fetch and the first marked beginning."""

    @property
    def in_set_up(self) -> bool:
        return self._section is _SET_UP

    def observe(self, event: str, steps: ModelSteps, number: int) -> None:
        """Follow an event of `model_steps.observers`."""
        section, name = self._section, steps.description.spec.name
        if event == "push":
            self._unmarked |= self._current().steps is None
        elif event == "epoch":
            key = f"{steps.description.model}/{number}"
            self._enter(Place(key, f"the beginning of epoch {number}", model=name + EPOCHS_SUFFIX))
        elif event == "end":
            self._enter(Place(f"{name}/{number}", f"the code after the training loop of {name!r}"))
        elif event == "step" or steps is not self._explicit or section.model is not None:
            begun = Place("", f"step {steps.step} of {name!r}", steps, steps.step)
            if event == "step" and steps is not self._explicit:
                self._explicit, self._early = steps, self._counts[begun] > 0
            self._enter(begun)

    def _enter(self, section: Place) -> None:
        if section.steps is not None and section not in self._counts:
            for old in [one for one in self._counts if one.steps and (one.steps is section.steps or one.steps.closed)]:
                del self._counts[old]
        self._section, self._unmarked = section, False

    def _current(self) -> Place:
        if (steps := self._section.steps) is not None and steps.closed:
            name = steps.description.spec.name
            self._enter(Place(f"{name}/closed", f"the code after {name!r} was closed"))
        return self._section

    def next(self, site: str) -> Place:
        """The place of the call that is made now from this call site. Raises Ambiguous."""
        section = self._current()
        if self._unmarked or (section.steps is not None and section.steps.step > section.step + 1):
            raise Ambiguous(f"the training loop does not mark where its steps begin; {MARK_STEPS}")
        if self._early:
            raise Ambiguous("a call was made between the first batch and the loop; fetch that batch after the call")
        if section.steps is None:
            self._outside.add(site)
        elif site in self._outside:
            raise Ambiguous(f"the same line made a call both before and after a step began; {MARK_STEPS}")
        self._counts[section] += 1
        count = self._counts[section]
        key = f"dist/{hashlib.blake2b(section.key.encode(), digest_size=8).hexdigest()}/{count}"
        return Place(key, f"call {count} in {section.description}", section.steps, section.step, section.model)
