"""Defines `Report`, the result of a simulated run."""

from __future__ import annotations

from dataclasses import field

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.simulation.errors import Violated


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The result of a run. `failure` is empty on success. The same seed and options give the same report on every
    machine.
    """

    seed: int
    failure: str
    trace_hash: str
    trace: str
    """The last lines of the trace."""
    plan: tuple[str, ...]
    """The faults that were planned, one line each."""
    events: int
    simulated_ms: int
    healed_ms: int
    """The time from the end of the fault phase until all work had finished and all replicas were equal."""
    terms: int
    """The number of terms that had a leader, summed over all groups."""
    acknowledged: int
    """The number of commands that were acknowledged to clients."""
    operations_checked: int = 0
    """The number of client responses that were checked."""
    faults: dict[str, int] = field(default_factory=dict)
    """The number of injected faults of each kind."""
    counts: dict[str, int] = field(default_factory=dict)
    """Event counters, by name."""

    @property
    def ok(self) -> bool:
        return not self.failure

    def text(self) -> str:
        """Return the trace, the fault plan, the counters, and the seed that reproduces the run."""
        head = f"seed {self.seed}: {self.failure or 'fine'}"
        figures = (
            f"{self.events} events, {self.simulated_ms} ms simulated, {self.terms} terms with a leader, "
            f"{self.acknowledged} acknowledged, trace {self.trace_hash}"
        )
        counts = ", ".join(f"{name} {count}" for name, count in sorted({**self.counts, **self.faults}.items()))
        return "\n".join([self.trace, "", *self.plan, "", counts, figures, head])

    def raise_if_failed(self) -> None:
        if self.failure:
            raise Violated("\n" + self.text())
