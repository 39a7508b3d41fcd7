"""Holds the parts of a shard's state that take effect at a given step: a hold, learning rates and a pin.

A change of the learning rate must start at the same step in all groups (S11 rate-by-step). The metadata group first
places a hold, which blocks updates from that step onward. The new rate then ends the hold. A pin retains one version
for a checkpoint (R4 pinned-step).

All values here are immutable and deterministic. A learning rate is kept as long as a future step may need it.
"""

from __future__ import annotations

from dataclasses import replace

from paramserver.consensus.core.dataclass import dataclass

RATE_CHANGES_MAX = 256
"""The limit on a shard's pending rate changes. The metadata group checks it before it commits to another change."""


@dataclass(frozen=True, slots=True)
class StepBarrier:
    """A hold. It blocks the updates from `step` onward until the rate change with the same `number` arrives."""

    number: int
    step: int


@dataclass(frozen=True, slots=True)
class RateFrom:
    """A float32 learning rate that applies from `step` onward."""

    step: int
    learning_rate: float


@dataclass(frozen=True, slots=True)
class Pin:
    """Version `step` of every block is kept until the pin ends (R4 pinned-step)."""

    number: int
    step: int


@dataclass(frozen=True, slots=True)
class StepState:
    """A shard's hold, learning rates and pin.

    `rate_number` is the number of the last accepted rate change. `rates` is sorted and has at most one entry per step.
    All pins up to number `pins_ended` have ended.
    """

    hold: StepBarrier | None = None
    rate_number: int = 0
    rates: tuple[RateFrom, ...] = ()
    pin: Pin | None = None
    pins_ended: int = 0

    def awaits_rate_change(self, step: int) -> bool:
        return self.hold is not None and step >= self.hold.step

    def rate_at(self, step: int) -> float | None:
        """Return the learning rate for `step`, or None if the optimizer's own rate applies."""
        found = None
        for one in self.rates:
            if one.step > step:
                break
            found = one.learning_rate
        return found

    def with_rate(self, number: int, change: RateFrom, lowest_version: int) -> StepState:
        """Return a copy in which the hold has ended and `change` is added, replacing any change at the same step.

        Rates that no block needs any more are dropped. For example, with changes at steps 10, 20 and 30 and the slowest
        block at `lowest_version` 25, the change at step 10 is dropped.
        """
        others = [one for one in self.rates if one.step != change.step]
        rates = sorted([*others, change], key=lambda one: one.step)
        begun = sum(one.step <= lowest_version for one in rates)
        return replace(self, hold=None, rate_number=number, rates=tuple(rates[max(begun - 1, 0) :]))

    @property
    def full(self) -> bool:
        return len(self.rates) > RATE_CHANGES_MAX


NO_STEPS = StepState()
