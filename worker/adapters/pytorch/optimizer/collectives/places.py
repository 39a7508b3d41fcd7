"""Gives each collective call a key that a restarted rank can compute again.

A restarted rank runs the set-up code again, jumps to the beginning of a step, and continues from there. A single call
counter would therefore differ between ranks. Instead, the script is divided into sections, and the counter starts again
in each section. Every process, restarted or not, enters a section at its beginning. The *place* of a call is its
section and its number within that section.

For example, the second `all_reduce` in step 40 has the place "call 2 in step 40". A rank that restarts at step 40
computes the same place, although it has not made the calls of steps 0 to 39.

There are three kinds of section, and each stores its calls in a different model on the servers:

- The set-up code, and the code after each training loop. Every restart repeats these calls, so they are stored in a
  model that lasts as long as the launch (one execution of `paramserver launch`).
- The code between the beginning of an epoch and its first batch. A restart in the middle of the epoch repeats these
  calls, even in a later launch. They are stored in the model NAME.epochs.
- A step, which lasts until the next section begins. The model that the script is training stores these calls for as
  long as the step can be repeated.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from dataclasses import dataclass

from paramserver.worker.api.model.steps import ModelSteps

EPOCHS_SUFFIX = ".epochs"
MARK_STEPS = (
    "write the loop as `for step in optimizer.model.steps(n)`, or call optimizer.begin_step() first in each iteration"
)


class Ambiguous(Exception):
    """Raised for a call that a restarted rank could mistake for another call."""


@dataclass(frozen=True, slots=True)
class Place:
    """A section of the script, or one numbered call within a section. `key` identifies it on the servers."""

    key: str
    description: str
    steps: ModelSteps | None = None
    """For a call that is made in a step, the model that the script is training. Otherwise None."""
    step: int = 0
    model: str | None = None
    """The name of the model that stores a call made outside a step. None selects the model of the launch."""


_SET_UP = Place("", "the set-up")


class Places:
    """Tracks the current section of the script, and numbers the collective calls within each section."""

    def __init__(self) -> None:
        self._section = _SET_UP
        self._counts: Counter[Place] = Counter()
        self._outside: set[str] = set()
        """The call sites that have made a call outside a step."""
        self._unmarked = False
        """Whether the script pushed a gradient without first marking the beginning of the step."""
        self._explicit: ModelSteps | None = None
        """The model whose training loop marks its steps explicitly, with `steps()` or `begin_step()`. For other models,
        fetching a batch begins a step.
        """
        self._early = False
        """Whether the script made a call after it fetched its first batch and before it marked its first step."""

    @property
    def in_set_up(self) -> bool:
        return self._section is _SET_UP

    def observe(self, event: str, steps: ModelSteps, number: int) -> None:
        """Handle an event of the training loop. `api/model/loop.py` lists the events."""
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
        """Count a new call from this call site, and return its place.

        Raises:
            Ambiguous: A restarted rank might compute a different place for this call.
        """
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
