"""Reduces a failing story to a shorter one that fails in the same way."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.shrink import Shrunk, likeness
from paramserver.lab.simulation.stories.events import Story, Who, story_of
from paramserver.lab.simulation.stories.run import run_story_case

RUNS_MAX = 80


def shrink_story(case: Case, report: Report) -> Shrunk:
    """`report` must be the failing report of the seed's own story. The result's plan is the shorter script."""
    story, runs, tried = story_of(case), 0, set[Story]()
    while runs < RUNS_MAX and (candidate := next((one for one in _simpler(story) if one not in tried), None)):
        tried.add(candidate)
        runs += 1
        if likeness((found := run_story_case(case, candidate)).failure) == likeness(report.failure):
            story, report = candidate, found
    return Shrunk(case, report, runs)


def _simpler(story: Story) -> Iterator[Story]:
    """Yield the story without a run of events, then without a trait, and then with an event for only one server."""
    events = story.events
    for size in (4, 2, 1):
        for end in range(len(events), 0, -size):
            yield replace(story, events=events[: max(0, end - size)] + events[end:])
    plain = (replace(story, has_names=False), replace(story, is_supervised=False))
    yield from (one for one in plain if one != story)
    for at, event in enumerate(events):
        if event.who is not Who.ONE:
            yield replace(story, events=(*events[:at], replace(event, who=Who.ONE), *events[at + 1 :]))
