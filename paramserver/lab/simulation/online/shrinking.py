"""Reduces a failing story to a shorter one that fails in the same way."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.shrink import Shrunk
from paramserver.lab.simulation.online.events import Story, story_of
from paramserver.lab.simulation.online.run import run_online_case

RUNS_MAX = 40


def shrink_online_story(case: Case, report: Report, story: Story | None = None) -> Shrunk:
    """`report` must be the failing report of `story`, or else of the seed's own. The result's plan is the script."""
    story = story or story_of(case)
    tried: set[Story] = set()
    while len(tried) < RUNS_MAX:
        candidate = next((one for one in _simpler(story) if one not in tried), None)
        if candidate is None:
            break
        tried.add(candidate)
        found = run_online_case(case, candidate)
        if _failed_check(found) == _failed_check(report):
            story, report = candidate, found
    return Shrunk(case, report, len(tried))


def _failed_check(report: Report) -> list[str]:
    """Return the type of the error and the name of the check, which precede the details."""
    return report.failure.split(": ")[:2]


def _simpler(story: Story) -> Iterator[Story]:
    """Yield the story without a run of events, then without a reader, and then without a trait."""
    events, readers = story.events, story.readers
    for size in (4, 2, 1):
        for end in range(len(events), 0, -size):
            yield replace(story, events=events[: max(0, end - size)] + events[end:])
    for at in range(len(readers)):
        yield replace(story, readers=readers[:at] + readers[at + 1 :])
    plainer = (
        replace(story, ranks=1),
        replace(story, uses_stream=False),
        replace(story, has_dense=False),
        replace(story, is_spread=False),
        replace(story, is_replicated=False),
    )
    yield from (one for one in plainer if one != story)
