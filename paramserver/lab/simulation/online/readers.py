"""The processes that read the model without a rank. A handle must last for as long as its cluster."""

from __future__ import annotations

import contextlib
import itertools
import math
from typing import Any

import paramserver
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import stream
from paramserver.errors import DeadlineExceeded, ParameterServerError, Unavailable
from paramserver.lab.simulation.online import counter
from paramserver.lab.simulation.online.events import Level, Reader
from paramserver.lab.simulation.online.ledger import Read
from paramserver.lab.simulation.online.servers import Servers
from paramserver.lab.simulation.online.stage import Stage
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.worker.api.model.model import Model

OPTIONS: dict[Level, dict[str, Any]] = {
    Level.DEFAULT: {},
    Level.LINEARIZABLE: {"consistency": paramserver.LINEARIZABLE},
    Level.FRESH: {"consistency": paramserver.bounded(200)},
    Level.STALE: {"consistency": paramserver.bounded(60_000)},
    Level.ALLOW_STALE: {"consistency": paramserver.ALLOW_STALE},
    Level.ANY: {"min_version": 0},
}
WITHOUT_LEADER = (Level.STALE, Level.ANY)
"""Any replica can serve these reads, so they need no election."""
READS_PER_HANDLE = 2
PAUSE_S_MIN, PAUSE_S_MAX = 0.03, 0.4
FAILURES_MAX, OUTAGE_S_MAX = 3, 1.5
"""One impaired server must not fail more of these reads for longer.

A handle never goes back, so it may have to wait until a new leader has told the other replicas of a commit.
"""


def read(
    stage: Stage, model: Model, name: str, level: Level, *, dense: bool, timeout_s: float, due_s: float = -math.inf
) -> Read:
    """Pull the dense tensor or look up all rows, and check the result.

    Whatever its consistency, the result must have the updates that were known before `due_s`.
    """
    began_s, options = stage.now_s, OPTIONS[level]
    result: Any
    if dense:
        result = model.pull(timeout=timeout_s, **options)
    else:
        result = model.tables.lookup(dict.fromkeys(counter.WIDTHS, counter.KEYS), timeout=timeout_s, **options)
    if not result.confirmed and not result.age_ms:
        raise Violated(f"a read hides its age: {name} got a result that was not confirmed, with an age of 0")
    done = Read(
        reader=name,
        changes=counter.changes_in(result),
        began_s=began_s,
        ended_s=stage.now_s,
        age_ms=min(promised_age_ms(name, level, result.age_ms), 1000 * (began_s - due_s)),
    )
    stage.ledger.check(done)
    return done


def promised_age_ms(name: str, level: Level, stated_ms: float) -> float:
    if level is Level.ANY:
        return math.inf
    if level in (Level.DEFAULT, Level.LINEARIZABLE):
        return 0
    if level is not Level.ALLOW_STALE and stated_ms > OPTIONS[level]["consistency"].bounded_ms:
        raise Violated(f"a read exceeds its limit: {name} asked for {level.value}, and got an age of {stated_ms} ms")
    return stated_ms


class ReaderProcess:
    def __init__(self, stage: Stage, servers: Servers, name: str, reader: Reader) -> None:
        self._stage, self._servers, self._name, self._reader = stage, servers, name, reader
        self._random = stream(stage.world.seed, name)
        self._failures_s: list[float] = []
        """When each read began that has failed since the newest fault or change, although it needs no leader."""
        self._handles = 0
        stage.begin(name, self._run)

    def _run(self) -> None:
        while True:
            with contextlib.suppress(DeadlineExceeded, Unavailable), self._stage.client(self._name) as client:
                while True:
                    self._use(client.model(counter.NAME))

    def _use(self, model: Model) -> None:
        self._handles += 1
        name = f"{self._name} (handle {self._handles})" if self._reader.reopens else self._name
        for _ in range(READS_PER_HANDLE) if self._reader.reopens else itertools.count():
            self._read(model, name)
            self._pause()
        model.close()

    def _pause(self) -> None:
        """Read often just after an event, and then ever more rarely."""
        quiet_s = self._stage.now_s - self._stage.stirred_s
        sleep(min(PAUSE_S_MIN + quiet_s / 2, PAUSE_S_MAX) * self._random.uniform(0.5, 1.5))

    def _read(self, model: Model, name: str) -> None:
        stage, level = self._stage, self._random.choice(self._reader.levels)
        dense, began_s = stage.story.has_dense and self._random.random() < 0.3, stage.now_s
        try:
            read(stage, model, name, level, dense=dense, timeout_s=self._reader.timeout_s)
        except DeadlineExceeded, Unavailable:
            stage.reach("reads that fail")
            if level in WITHOUT_LEADER:
                self._check_failover(began_s)
        except ParameterServerError as error:
            raise Violated(f"a reader ends: {self._name} gets {type(error).__name__}: {error}") from None

    def _check_failover(self, began_s: float) -> None:
        if not self._servers.had_one_fault_at_most(began_s):
            self._stage.waive("failover, because several servers were impaired")
            return
        since_s = max(self._servers.last_began_s, self._stage.replaced_s)
        self._failures_s = [one for one in (*self._failures_s, began_s) if one >= since_s]
        if len(self._failures_s) > FAILURES_MAX and began_s - self._failures_s[0] > OUTAGE_S_MAX:
            raise Violated(
                f"failover: {len(self._failures_s)} reads of {self._name} have failed since "
                f"{self._failures_s[0]:.2f} s, although at most one server is impaired"
            )
