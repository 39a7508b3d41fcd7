"""The workers that count the stream, with their own loop over positions or with `Model.stream`.

A worker exits after any error, and its successor continues from the stored position. The counts must be exact anyway.
"""

from __future__ import annotations

import contextlib
import math
from dataclasses import dataclass

from paramserver.consensus.simulation.schedule import stream
from paramserver.errors import NonFinite, ParameterServerError, ProtocolError, RankTaken
from paramserver.lab.simulation.online import counter
from paramserver.lab.simulation.online.data import Offsets, StreamSource
from paramserver.lab.simulation.online.ledger import Read
from paramserver.lab.simulation.online.stage import LEASE_MS, Stage
from paramserver.lab.simulation.unattended.programs import sleep, wait_until
from paramserver.worker.api.model.model import Model
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.types.tensors import Pushed

POLL_S, RESTART_S = 0.02, 0.25
BATCH_MAX = 6
"""The most events that a batch takes from one partition."""
BATCH_WAIT_S = 0.15
LOOKUP_SHARE = 0.2
"""The share of batches before which a worker looks up rows."""


@dataclass
class Peers:
    """What the workers of one job know of each other."""

    ranks: int
    """The number of ranks that the model had when a worker last opened it."""
    highest_step: int = -1
    """The highest step that a worker has begun. Except in ASP, the others follow it even without events."""


class _Interrupted(Exception):
    """Ends a loop over `Model.stream` that waits for events, as Ctrl-C does."""


class Worker:
    """One process. In both loops, partition `p` belongs to rank `p % ranks`."""

    def __init__(self, stage: Stage, peers: Peers, rank: int, batches: float = math.inf) -> None:
        self._stage, self._peers, self.rank = stage, peers, rank
        self.batches_left = batches
        self.overlaps = False
        self.has_ended = False
        self.client = stage.new_client(f"rank {rank}")
        self._random = stream(stage.world.seed, self.client.name)
        self._in_flight: tuple[Future[Pushed], list[int]] | None = None
        stage.begin(self.client.name, self._run)

    def kill(self) -> None:
        self.has_ended = True
        self.client.kill()

    def _run(self) -> None:
        try:
            self.client.connect()
            if model := self._open():
                self._count(model)
            self.client.close()
        except ProtocolError:
            raise
        except ParameterServerError as error:
            if not self.has_ended:
                self._stage.tell(f"({self.client.name} exits with {type(error).__name__}: {error.cause[:140]})")
                self._stage.reach("workers that exit with an error")
        self.kill()

    def _is_wanted(self) -> bool:
        return self.batches_left > 0 and not self.has_ended

    def _open(self) -> Model | None:
        """Wait for the rank. A worker that would stay only briefly gives up if the holder keeps its lease."""
        deadline_s = self._stage.now_s + 3 * LEASE_MS / 1000
        while self._is_wanted() and self._stage.now_s < deadline_s:
            with contextlib.suppress(RankTaken):
                return self.client.model(counter.NAME, rank=self.rank)
            sleep(RESTART_S)
        return None

    def _count(self, model: Model) -> None:
        self._peers.ranks = model.spec.ranks
        self._peers.highest_step = max(self._peers.highest_step, model.step - 1)
        if model.pending_position is not None:
            self._stage.reach("interrupted pushes repeated")
        if self._stage.plot.uses_stream:
            with contextlib.suppress(_Interrupted):
                self._loop_over_stream(model)
        else:
            self._loop_over_positions(model)
        self._finish_push(model)

    # --- the loop of `Model.stream`

    def _loop_over_stream(self, model: Model) -> None:
        source = StreamSource(self._stage.stream, self._check_is_wanted)
        for batch in model.stream(source, batch_size=self._random.randint(1, BATCH_MAX), max_wait=BATCH_WAIT_S):
            self._finish_push(model)
            self._check_is_wanted()
            if self.overlaps or self._random.random() < LOOKUP_SHARE:
                self._look_up(model)
            try:
                self._push(model, batch, None)
            except NonFinite as error:
                self._stage.waive("counting, because the worker skipped a batch with a bad event")
                self._stage.stream.skipped.update(batch)
                batch.skip(error)
            self.batches_left -= 1
            if not self.overlaps:
                self._finish_push(model)

    def _check_is_wanted(self) -> None:
        if not self._is_wanted():
            raise _Interrupted

    # --- the loop with `position=`

    def _loop_over_positions(self, model: Model) -> None:
        while self._await_work(model):
            start = model.position or {}
            end = model.pending_position or self._next_end(start)
            if self.overlaps or self._random.random() < LOOKUP_SHARE:
                self._look_up(model)
            self._finish_push(model)
            events = self._stage.stream.between(start, end)
            try:
                self._push(model, events, end)
            except NonFinite:
                self._stage.reach("bad batches rejected")
                self._push(model, [event for event in events if event not in self._stage.stream.bad], end)
            self.batches_left -= 1
            if not self.overlaps:
                self._finish_push(model)

    def _await_work(self, model: Model) -> bool:
        """Wait until there is a reason to push, and return False if the worker should exit instead."""

        def may_continue() -> bool:
            return not self.client.is_frozen and (not self._is_wanted() or self._has_work(model))

        if not self._is_wanted() or not self._has_work(model):
            self._finish_push(model)
        if not may_continue():
            wait_until(may_continue, math.inf, POLL_S)
        return self._is_wanted()

    def _has_work(self, model: Model) -> bool:
        if model.pending_position is not None:
            return True
        if self._stage.story.mode != "asp" and model.step <= self._peers.highest_step:
            return True
        start = model.position or {}
        return any(start.get(partition, 0) < size for partition, size in self._sizes().items())

    def _sizes(self) -> dict[int, int]:
        partitions, ranks = self._stage.stream.partitions, self._stage.story.ranks
        return {number: len(events) for number, events in enumerate(partitions) if number % ranks == self.rank}

    def _next_end(self, start: Offsets) -> Offsets:
        most = self._random.randint(1, BATCH_MAX)
        return {partition: min(size, start.get(partition, 0) + most) for partition, size in self._sizes().items()}

    # --- both loops

    def _look_up(self, model: Model) -> None:
        began_s = self._stage.now_s
        changes = counter.changes_in(model.tables.lookup({counter.SEEN: counter.KEYS}))
        self._stage.ledger.check(
            Read(reader=self.client.name, changes=changes, began_s=began_s, ended_s=self._stage.now_s)
        )

    def _push(self, model: Model, events: list[int], end: Offsets | None) -> None:
        """Begin to push a batch. Raises `NonFinite` if it has a bad event."""
        data = self._stage.stream
        good = [event for event in events if event not in data.bad]
        self._peers.highest_step = max(self._peers.highest_step, model.step)
        self._stage.ledger.offer(good, counter.declared_rates(model.spec), model.step)
        self._in_flight = model.push(**counter.gradients(model.spec, data, events), position=end), good

    def _finish_push(self, model: Model) -> None:
        if self._in_flight is not None:
            (pushed, events), self._in_flight = self._in_flight, None
            pushed.result()
            self._stage.ledger.acknowledge(events, counter.declared_rates(model.spec), self._stage.now_s)
