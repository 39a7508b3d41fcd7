"""Plays a story. The same case and story always give the same report and trace hash."""

from __future__ import annotations

import tempfile
import traceback
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import MS
from paramserver.lab.simulation.replica_counts import CHANGES
from paramserver.lab.simulation.stories.accidents import Accidents
from paramserver.lab.simulation.stories.checks import Checks
from paramserver.lab.simulation.stories.ending import Ending
from paramserver.lab.simulation.stories.events import Event, Kind, Story, story_of
from paramserver.lab.simulation.stories.people import People
from paramserver.lab.simulation.stories.stage import Stage
from paramserver.lab.simulation.stories.truth import RolledBack
from paramserver.lab.simulation.unattended.programs import Program, sleep
from paramserver.lab.simulation.waivers import waive
from paramserver.worker.transport.retry import JITTER

WATCH_US = 100 * MS
HARMLESS = (Kind.COPY, Kind.CHANGE_NAME, Kind.SET_CLOCK, Kind.WORK)
"""These events change no connection between servers."""
STORY_STATES = (
    *(kind.name.lower() for kind in Kind),
    *("clusters founded by init", "foundings repeated", "clusters healed", "majorities destroyed", "rollbacks"),
    *("directories found outdated", "directories set aside", "directories excluded", "strict health passed"),
    *("voters moved", "voters rebuilt", "accepted: drain", "accepted: undo", "accepted: removal"),
    "machines that left in time",
    *CHANGES,
)
"""The counters that a sweep must reach."""


def run_story_case(
    case: Case, story: Story | None = None, script: Callable[[Stage, People], None] = lambda *_: None
) -> Report:
    """Play a story, or else the seed's own, and then a written `script`. The report's plan tells what happened."""
    with tempfile.TemporaryDirectory(prefix="paramserver-sim-") as directory:
        return _Performance(case, story or story_of(case), Path(directory), script).run()


class _Performance:
    def __init__(self, case: Case, story: Story, root: Path, script: Callable[[Stage, People], None]) -> None:
        self._script = script
        self._stage = stage = Stage(case, story)
        self._checks = Checks(stage)
        self._people = People(stage, self._checks, root)

    def run(self) -> Report:
        stage, truth, failure = self._stage, self._stage.truth, ""
        JITTER.seed(f"{stage.seed}/jitter")
        with stage.tracing_logs():
            main = Program(stage.scheduler, "story", self._play)
            try:
                while not main.finished:
                    until_us = stage.scheduler.now_us + WATCH_US
                    while stage.scheduler.step(until_us):
                        pass
                    self._checks.watch()
            except Exception as error:
                failure = self._failure_of(error)
            acknowledged = sum(cluster.acknowledged for cluster in truth.clusters.values())
            checked = self._people.checked
            report = stage.report(
                failure, terms=len(truth.terms), acknowledged=acknowledged, operations_checked=checked
            )
            main.stop()
            self._people.close()
            stage.close()
        return replace(report, plan=(stage.story.describe(), *stage.script))

    def _failure_of(self, error: BaseException) -> str:
        self._stage.trace.add("failure", "".join(traceback.format_exception(error)))
        while error.__cause__ is not None:
            error = error.__cause__
        if isinstance(error, RolledBack):
            self._stage.counts["rollbacks"] += 1
            waive(self._stage.counts, "the rest of the story, because no running server could recognize a copy")
            return ""
        return f"{type(error).__name__}: {error}"

    def _play(self) -> None:
        for event in self._stage.story.events:
            self._perform(event)
            self._checks.watch()
            if event.pause_s:
                sleep(event.pause_s)
                self._checks.watch()
            self._checks.check_health()
        self._script(self._stage, self._people)
        self._stage.truth.exposed_clones.clear()
        Ending(self._stage, self._people, self._checks).play()

    def _perform(self, event: Event) -> None:
        stage, people, scene = self._stage, self._people, Accidents(self._stage, event)
        actions: dict[Kind, Callable[[], object]] = {
            Kind.START_EMPTY: scene.start_empty,
            Kind.STOP: scene.stop,
            Kind.RETURN: scene.come_back,
            Kind.RESTART: scene.restart,
            Kind.REPLACE: scene.replace,
            Kind.LOSE_VOLUME: scene.lose_volume,
            Kind.PAUSE: scene.pause,
            Kind.COPY: scene.copy,
            Kind.START_COPY: scene.start_copy,
            Kind.START_FOREIGN: scene.start_foreign,
            Kind.CUT_LINK: scene.cut_link,
            Kind.PARTITION: scene.partition,
            Kind.MEND: scene.mend,
            Kind.CHANGE_NAME: scene.change_name,
            Kind.SET_CLOCK: scene.set_clock,
            Kind.INIT: lambda: people.init(scene),
            Kind.DRAIN: lambda: people.drain(scene),
            Kind.LEAVE: lambda: people.leave(scene),
            Kind.MAINTENANCE: lambda: people.maintenance(scene),
            Kind.UNDO: lambda: people.undo(scene),
            Kind.REMOVE: lambda: people.remove(scene),
            Kind.WORK: lambda: people.work(scene),
            Kind.SET_REPLICAS: lambda: people.change_replicas(scene),
        }
        if event.kind not in HARMLESS:
            stage.truth.exposed_clones.clear()
        stage.upsets += event.kind not in (Kind.COPY, Kind.SET_CLOCK, Kind.WORK)
        stage.faults[event.kind.name.lower()] += 1
        stage.counts[event.kind.name.lower()] += 1
        actions[event.kind]()
