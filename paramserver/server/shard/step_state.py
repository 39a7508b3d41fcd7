"""The parts of a shard's state that begin at a certain step: a hold, the learning rates (S11 rate-by-step), a pin (R4
pinned-step).

Owns the values and their arithmetic. Invariants: immutable; equal commands in equal order give equal values; a learning
rate is kept as long as a future step may need it. Must not know: blocks, weights, who decides.
"""

from __future__ import annotations

from dataclasses import replace

from paramserver.consensus.core.dataclass import dataclass

RATE_CHANGES_MAX = 256
"""Changes of the learning rate that lie ahead of a shard. One more is refused when group 0 asks, before it decides."""


@dataclass(frozen=True, slots=True)
class StepBarrier:
    """No update of `step` or a later one is applied until the change of that number is here."""

    number: int
    step: int


@dataclass(frozen=True, slots=True)
class RateFrom:
    """The learning rate, a float32, of the updates of `step` and those behind it."""

    step: int
    learning_rate: float


@dataclass(frozen=True, slots=True)
class Pin:
    """Version `step` of every block is kept until the pin ends (R4 pinned-step)."""

    number: int
    step: int


@dataclass(frozen=True, slots=True)
class StepState:
    """`rate_number`: of the last change that was taken. `rates`: ascending, each step once. Pins up to number
    `pins_ended` are over."""

    hold: StepBarrier | None = None
    rate_number: int = 0
    rates: tuple[RateFrom, ...] = ()
    pin: Pin | None = None
    pins_ended: int = 0

    def holds(self, step: int) -> bool:
        return self.hold is not None and step >= self.hold.step

    def rate_at(self, step: int) -> float | None:
        """None: the optimizer's own."""
        found = None
        for one in self.rates:
            if one.step > step:
                break
            found = one.learning_rate
        return found

    def with_rate(self, number: int, change: RateFrom, lowest_version: int) -> StepState:
        """End the hold, and add the change; it replaces an earlier one of the same step. Rates that no block can need
        any more are dropped; the slowest block is at `lowest_version`."""
        others = [one for one in self.rates if one.step != change.step]
        rates = sorted([*others, change], key=lambda one: one.step)
        begun = sum(one.step <= lowest_version for one in rates)
        return replace(self, hold=None, rate_number=number, rates=tuple(rates[max(begun - 1, 0) :]))

    @property
    def full(self) -> bool:
        return len(self.rates) > RATE_CHANGES_MAX


NO_STEPS = StepState()
