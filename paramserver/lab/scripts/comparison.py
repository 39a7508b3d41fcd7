"""Compares two runs of a script step by step, and names the likely cause of their first difference."""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import NamedTuple

from paramserver.common import rehearsal
from paramserver.common.listing import listed
from paramserver.common.rehearsal import Observation
from paramserver.lab.scripts.script import Recording, Trace

Items = set[tuple[str, str]]
"""The kind and the name of each of some things that a worker has recorded."""

HINTS = (rehearsal.RANDOM, rehearsal.VALUE)
"""These kinds may explain a difference, but may also differ harmlessly, as the number of the first step does."""
_CAUSES = {
    rehearsal.UNTRACKED: "{} started from the beginning; pass it to track() or Run",
    rehearsal.HYPERPARAMETERS: "the learning rate or another setting depends on state that is not tracked",
    rehearsal.RANDOM: "the random state of {} is not restored; call track(), and draw each batch within its step",
    rehearsal.TENSOR: (
        "the batch or the loss depends on state that is not tracked, such as an iterator or a counter, "
        "or on weights that were not pulled after the restart; pass such state to track(), and pull after that call"
    ),
    rehearsal.TRACKED: "the state of {} is restored incompletely, or is computed from an untracked value",
}
LOOP_CAUSE = "the loop does not start at the restored step; use steps() or epochs()"


class Finding(NamedTuple):
    """The first step in which a run differs from the expected one."""

    at: Observation
    items: Items
    """What differs in that step, including `HINTS`. It is empty if the expected run never made the step."""

    @property
    def wrong(self) -> Items:
        return {one for one in self.items if one[0] not in HINTS}


def differences(expected: Trace, found: Trace, ignored: Set[tuple[str, str]] = frozenset()) -> Iterator[Finding]:
    """Yield each step of `found` that `expected` lacks or that differs in any item, in the order of completion."""
    for key, one in sorted(found.items(), key=lambda pair: pair[1].time_s):
        if key not in expected:
            yield Finding(one, set())
            continue
        other = expected[key].digests
        recorded = ((kind, name, value) for kind, named in one.digests.items() for name, value in named.items())
        if items := {(kind, name) for kind, name, value in recorded if other[kind].get(name, value) != value} - ignored:
            yield Finding(one, items)


def compare(expected: Trace, found: Trace, ignored: Set[tuple[str, str]] = frozenset()) -> Finding | None:
    """Return the first step that differs in more than `HINTS`, or that `expected` lacks."""
    return next((one for one in differences(expected, found, ignored) if one.wrong or not one.items), None)


def causes(finding: Finding, recording: Recording) -> list[str]:
    """Return why a restart may have led to the finding. What the workers have reported comes before any guess."""
    found = list(recording.limits)
    if recording.untracked:
        names = listed(sorted(recording.untracked), ", ")
        found.append(f"a restart resets {names}; pass such objects to track() or Run, and keep numbers in a dict")
    if not finding.items:
        return [*found, LOOP_CAUSE]
    kind = next((kind for kind in _CAUSES if kind in dict(finding.items)), rehearsal.TENSOR)
    if not found or kind not in (rehearsal.TENSOR, rehearsal.TRACKED):  # Those two are only consequences.
        found.append(_CAUSES[kind].format(", ".join(sorted(name for own, name in finding.items if own == kind))))
    return found
