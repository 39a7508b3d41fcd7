"""Checks that each restarted worker continues the same models at the step where they stood (F5 earned-pass).

Equal weights cannot show this, because a script that starts again computes the same weights at the same steps.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from paramserver.common.rehearsal import Observation


class Setback(NamedTuple):
    time_s: float
    """The time of the restarted worker's first wrong step."""
    lost_steps: int
    finding: str
    hint: str


def restarted_ranks(history: Sequence[Observation]) -> set[int]:
    """Return the ranks that have taken a step after a restart."""
    first: dict[int, int] = {}
    return {one.rank for one in history if first.setdefault(one.rank, one.process_group) != one.process_group}


def earlier_step(history: Sequence[Observation]) -> Setback | None:
    """Return the first restart after which a model was back at a step before the stored one."""
    newest: dict[tuple[int, str], Observation] = {}
    for one in history:
        before, newest[one.rank, one.model] = newest.get((one.rank, one.model), one), one
        if one.process_group != before.process_group and one.step < before.stored_step:
            resumed = max(0, one.step - 1)
            return Setback(
                one.time_s,
                before.stored_step - resumed,
                f"when rank {one.rank} restarted, {one.model!r} went back from step {before.step} to step {resumed}",
                "look for a load, a delete or a rollback in the script's set-up",
            )
    return None


def other_model(history: Sequence[Observation], expected: Collection[str] = ()) -> Setback | None:
    """Return the first restart after which a worker trained a new model, and never continued one of its earlier ones.

    A script may reach its next phase just then. The models of a run without faults are therefore `expected`.
    """
    first = {(one.rank, one.model): one for one in reversed(history)}
    last = {(one.rank, one.model): one for one in history}
    for new in sorted(first.values(), key=lambda one: one.time_s):
        earlier = [one for one in last.values() if one.rank == new.rank and one.time_s < new.time_s]
        # The worker must have been training the abandoned model when it was killed, and not in an earlier phase.
        old = max(earlier, key=lambda one: one.time_s, default=None)
        if old and old.process_group != new.process_group and new.model not in expected:
            return Setback(
                new.time_s,
                old.step,
                f"after a restart, rank {new.rank} trains {new.model!r} instead of continuing {old.model!r}",
                "use a name that stays the same after a restart",
            )
    return None
