"""Plays a story. The same case and story always give the same report and trace hash.

A story has one *act* per cluster. An act ends when the workers have counted the complete stream. A restore then begins
the next act on a new cluster. After the last event, each copy that is left gets an act without events.
"""

from __future__ import annotations

import contextlib
import random
import tempfile
import traceback
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.report import Report
from paramserver.errors import DeadlineExceeded, Unavailable
from paramserver.lab.simulation import replica_counts
from paramserver.lab.simulation.online import counter, outages, readers
from paramserver.lab.simulation.online.data import Stream
from paramserver.lab.simulation.online.events import Event, Kind, Level, Story, story_of
from paramserver.lab.simulation.online.job import Job
from paramserver.lab.simulation.online.laggards import Laggards
from paramserver.lab.simulation.online.ledger import Ledger
from paramserver.lab.simulation.online.operators import Copy, Operators
from paramserver.lab.simulation.online.producer import RUSH_S, Producer
from paramserver.lab.simulation.online.servers import Servers
from paramserver.lab.simulation.online.stage import TIMEOUT_S, Plot, Stage
from paramserver.lab.simulation.unattended.programs import sleep, wait_until
from paramserver.worker.api.model.model import Model
from paramserver.worker.transport.retry import JITTER

WARM_UP_S = 0.4
QUIET_SHARE, QUIET_S = 0.3, 0.35
"""This share of the events follows a pause of the data, after which the followers have applied their complete logs."""
QUIET_EDIT_S = 2.5
ENDING_S = 40
"""The time for the rest of the stream after the last fault. It covers a keepalive, and the rebuilding of a disk."""
ACT_S_MAX = 300
NEW_CLUSTERS = ((1, 1), (1, 1), (1, 1), (1, 3), (2, 2), (3, 1), (3, 3), (5, 4))
"""The numbers of servers and data groups into which a copy is restored."""
ONLINE_STATES = (
    *(kind.name.lower() for kind in Kind),
    *("models in several groups", "interrupted pushes repeated", "bad batches rejected", "reads that fail"),
    *("log tails lost", "disks wiped", "snapshots sent", "drains accepted", "rows edited", "rates set"),
    *("checkpoints saved", "backups verified", "copies restored", "tables grown", "models divided", "changes applied"),
    *("jobs resized", "tensors overflowed", "models opened without a majority", "reads beside a replica that lags"),
    *("restores with a corrupt file", "reads of an edit during half a step", "reads beside an older copy"),
    *("models loaded over others", "names reused", "names moved to another group"),
    *replica_counts.CHANGES,
)
"""The counters that a sweep must reach."""


def run_online_case(case: Case, story: Story | None = None) -> Report:
    """Play a story, or else the seed's own. The report's plan tells what happened."""
    story = story or story_of(case)
    with tempfile.TemporaryDirectory(prefix="paramserver-sim-") as directory:
        plot = Plot(story, Stream(partitions=story.ranks + 1), Path(directory), story.uses_stream)
        events, copies = deque(story.events), list[Copy]()
        report = _Act(case, plot, events, copies, None).run()
        while report.ok and copies:
            copy = copies.pop()
            nodes, groups = random.Random(copy.salt).choice(NEW_CLUSTERS)
            cluster = f"servers: {nodes}, data groups: {groups}"
            plot.script.append(f"{copy.path.name} is restored into a new cluster ({cluster}), whose clock starts at 0")
            act = _Act(replace(case, nodes=nodes, groups=groups), plot, events, copies, copy)
            report = _joined(report, act.run())
    return replace(report, plan=(*story.describe(), *plot.script))


def _joined(earlier: Report, later: Report) -> Report:
    return replace(
        later,
        trace_hash=f"{int(earlier.trace_hash, 16) ^ int(later.trace_hash, 16):032x}",
        events=earlier.events + later.events,
        simulated_ms=earlier.simulated_ms + later.simulated_ms,
        terms=earlier.terms + later.terms,
        operations_checked=earlier.operations_checked + later.operations_checked,
        faults=dict(Counter(earlier.faults) + Counter(later.faults)),
        counts=dict(Counter(earlier.counts) + Counter(later.counts)),
    )


class _Act:
    """Takes its events from `events`, and adds its copies to `copies`. It starts from `origin`, or with a new model."""

    def __init__(self, case: Case, plot: Plot, events: deque[Event], copies: list[Copy], origin: Copy | None) -> None:
        self._events, self._copies, self._origin = events, copies, origin
        ledger = origin.ledger.restored(origin.moment) if origin else Ledger(reads_prove=plot.story.mode != "bsp")
        self._stage = stage = Stage(case, plot, ledger)
        self._producer, self._job, self._servers = Producer(stage), Job(stage), Servers(stage)
        self._operators = Operators(stage, self._job, self._servers)
        self._laggards = Laggards(stage, self._servers, self._job, self._operators, self._producer)

    def run(self) -> Report:
        stage, world, failure = self._stage, self._stage.world, ""
        JITTER.seed(f"{world.seed}/jitter")
        with world.tracing_logs():
            try:
                stage.play(self._play, ACT_S_MAX)
            except Exception as error:
                failure = self._failure_of(error)
            for machine in world.nodes.values():
                world.counts["snapshots sent"] += sum(one.status().snapshots_sent for one in machine.handles.values())
            checked = stage.ledger.checked
            report = world.report(
                failure, terms=world.terms, acknowledged=stage.stream.size, operations_checked=checked
            )
            stage.close()
        self._copies += self._operators.copies
        return report

    def _failure_of(self, error: BaseException) -> str:
        self._stage.world.trace.add("failure", "".join(traceback.format_exception(error)))
        while error.__cause__ is not None:
            error = error.__cause__
        self._stage.tell("the story fails")
        return f"{type(error).__name__}: {error}".replace(f"{self._stage.root}/", "")

    def _play(self) -> None:
        stage = self._stage
        stage.fleet.start_cluster()
        if stage.replicas:
            stage.fleet.conditions.replicas = stage.replicas
            stage.fleet.settle()
        if self._origin is None:
            self._operators.create()
        else:
            self._operators.restore(self._origin)
        self._job.supervise()
        if self._events:
            self._play_events()
        self._end()

    def _play_events(self) -> None:
        stage = self._stage
        for number, reader in enumerate(stage.story.readers):
            readers.ReaderProcess(stage, self._servers, f"reader {number}", reader)
        self._producer.start()
        sleep(WARM_UP_S)
        while self._events:
            event = self._events.popleft()
            stage.world.faults[event.kind.name.lower()] += 1
            stage.reach(event.kind.name.lower())
            if event.kind is not Kind.RESTORE:
                self._perform(event)
            elif self._has_copy():
                return

    def _has_copy(self) -> bool:
        wait_until(self._operators.are_idle, ACT_S_MAX)
        return bool(self._copies or self._operators.copies)

    def _perform(self, event: Event) -> None:
        """Carry out the event during a rush of pushes or just before it, and then wait for the next event."""
        source = random.Random(event.salt)
        is_quiet = source.random() < QUIET_SHARE
        if is_quiet:
            self._producer.hold(QUIET_S)
            sleep(QUIET_S)
        self._producer.rush(source.choice((2, 4, 8)))
        if not is_quiet:
            sleep(source.uniform(0, 3 * RUSH_S))
        self._stage.stirred_s = self._stage.now_s
        self._action(event.kind)(source)
        sleep(event.pause_s)

    def _edit_row(self, source: random.Random) -> None:
        """Half of the time, one server misses the edit but no push, so the rows' version does not show its lag."""
        if source.random() < 0.5:
            self._producer.hold(QUIET_EDIT_S)
            sleep(QUIET_S)
            self._servers.cut_off(source)
        self._operators.edit_row(source)

    def _action(self, kind: Kind) -> Callable[[random.Random], None]:
        job, servers, operators, producer = self._job, self._servers, self._operators, self._producer
        actions: dict[Kind, Callable[[random.Random], None]] = {
            Kind.KILL_WORKER: job.kill_worker,
            Kind.INTERRUPT_PUSH: job.interrupt_push,
            Kind.FREEZE_WORKER: job.freeze_worker,
            Kind.OVERLAP_PUSHES: job.overlap_pushes,
            Kind.SWITCH_TO_STREAM: job.switch_to_stream,
            Kind.RESIZE: operators.resize,
            Kind.KILL_SERVER: servers.kill,
            Kind.CUT_POWER: servers.cut_power,
            Kind.FREEZE_SERVER: servers.freeze,
            Kind.CUT_OFF_SERVER: servers.cut_off,
            Kind.RESTART_ALL: servers.restart_all,
            Kind.LOSE_MAJORITY: partial(outages.open_without_majority, self._stage, servers),
            Kind.LOSE_QUORUM_LATER: partial(outages.lose_quorum_later, self._stage, servers),
            Kind.WIPE_DISK: servers.wipe_disk,
            Kind.RUN_OLDER_COPY: self._laggards.run_older_copy,
            Kind.SNAPSHOT: servers.snapshot,
            Kind.DRAIN: operators.drain,
            Kind.SET_REPLICAS: operators.change_replicas,
            Kind.SAVE: operators.save,
            Kind.BACK_UP: operators.back_up,
            Kind.GROW: operators.grow,
            Kind.DIVIDE: operators.divide,
            Kind.CHANGE_L1: operators.change_l1,
            Kind.CHANGE_TABLE_RATE: operators.change_table_rate,
            Kind.SET_RATE: operators.set_rate,
            Kind.EDIT_ROW: self._edit_row,
            Kind.EDIT_DURING_STEP: self._laggards.edit_during_step,
            Kind.LOAD_OVER: operators.load_over,
            Kind.REUSE_NAME: operators.reuse_name,
            Kind.OVERFLOW_TENSOR: operators.overflow_tensor,
            Kind.BAD_EVENT: producer.add_bad_event,
            Kind.ADD_PARTITION: producer.add_partition,
            Kind.PAUSE_DATA: producer.pause,
            Kind.OVERFLOW_ROW: producer.overflow_row,
        }
        return actions[kind]

    # --- the ending

    def _end(self) -> None:
        """Wait for the faults to end. Then add a few events, which must get the reported rates, and count them all."""
        stage = self._stage
        wait_until(lambda: self._servers.are_calm() and self._operators.are_idle() and self._job.is_calm(), ACT_S_MAX)
        self._producer.stop()
        deadline_s, missing, has_last_events = stage.now_s + ENDING_S, "the model cannot be read", False
        while stage.now_s < deadline_s:
            with contextlib.suppress(DeadlineExceeded, Unavailable), stage.client("the auditor") as client:
                model = client.model(counter.NAME)
                if not has_last_events:
                    self._operators.note_reported_rate(client)
                    self._producer.fill_each_partition()
                    has_last_events = True
                missing = self._await_counts(model, deadline_s)
                break
        if missing:
            raise Violated(f"an event never counts: {ENDING_S} s after the last fault, {missing}")

    def _await_counts(self, model: Model, deadline_s: float) -> str:
        """Read until every event has counted, and return what is still missing at the deadline."""
        pause_s = 0.15
        while True:
            sleep(pause_s)
            missing = self._missing(model)
            if not missing or self._stage.now_s >= deadline_s:
                return missing
            pause_s *= 1.5

    def _missing(self, model: Model) -> str:
        stage = self._stage
        for dense in (False, True) if stage.story.has_dense else (False,):
            read = readers.read(stage, model, "the auditor", Level.LINEARIZABLE, dense=dense, timeout_s=TIMEOUT_S)
            for name, changes in read.changes.items():
                if events := [event for event in stage.stream.due() if not changes[event].any()]:
                    return f"{name} lacks the events {events}"
        return ""
