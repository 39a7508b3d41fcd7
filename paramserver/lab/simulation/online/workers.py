"""The workers that count the stream, and the launcher that restarts them.

A worker exits after any error, and its successor continues from the stored position. The counts must be exact anyway.
"""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Iterator

from paramserver.consensus.simulation.schedule import stream
from paramserver.lab.simulation.online import counter
from paramserver.lab.simulation.online.data import Offsets
from paramserver.lab.simulation.online.ledger import Read
from paramserver.lab.simulation.online.stage import LEASE_MS, Stage
from paramserver.lab.simulation.unattended.programs import sleep, wait_until
from paramserver.worker.api.model.model import Model
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.errors import NonFinite, ParameterServerError, ProtocolError, RankTaken
from paramserver.worker.types.tensors import Pushed

POLL_S, RESTART_S = 0.02, 0.25
BATCH_MAX = 6
"""The most events that a batch takes from one partition."""
LOOKUP_SHARE = 0.2
"""The share of batches before which a worker looks up rows."""


class Job:
    """Keeps one worker running for each rank."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._current: dict[int, Worker] = {}
        self._holds = 0
        self._frozen_until_s = 0.0
        self.highest_step = -1
        """The highest step that a worker has begun. Except in ASP, the others follow it even without events."""

    def supervise(self) -> None:
        for rank in range(self._stage.story.ranks):
            if not self._holds and (rank not in self._current or self._current[rank].has_ended):
                self._current[rank] = Worker(self._stage, self, rank)
        self._stage.after(RESTART_S, self.supervise)

    def is_calm(self) -> bool:
        return self._stage.now_s > self._frozen_until_s

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        """Let the workers finish their pushes and exit, and start none meanwhile."""
        self._holds += 1
        for worker in self._current.values():
            worker.batches_left = 0
        wait_until(lambda: all(worker.has_ended for worker in self._current.values()), 5, POLL_S)
        try:
            yield
        finally:
            self._holds -= 1

    def _victim(self, source: random.Random) -> Worker | None:
        running = [one for one in self._current.values() if not one.has_ended and not one.client.is_frozen]
        return source.choice(running) if running else None

    # --- events

    def kill_worker(self, source: random.Random) -> None:
        if worker := self._victim(source):
            self._stage.tell(f"the worker of rank {worker.rank} is killed")
            worker.kill()

    def freeze_worker(self, source: random.Random) -> None:
        """Freeze a worker beyond its lease. A successor may take its rank, and may leave again before it returns."""
        if (worker := self._victim(source)) is None:
            return
        seconds = LEASE_MS / 1000 + source.choice((0.5, 1, 1.5))
        self._stage.tell(f"the worker of rank {worker.rank} freezes for {seconds} s")
        worker.client.freeze()
        self._frozen_until_s = max(self._frozen_until_s, self._stage.now_s + seconds)
        self._stage.after(seconds, worker.client.thaw)
        batches = source.choice((0, 1, 1, 1, 2, math.inf))
        if batches == math.inf:
            self._stage.tell("a successor starts")
            self._current[worker.rank] = Worker(self._stage, self, worker.rank)
        elif batches:
            self._stage.tell(f"a successor starts, which leaves after batch {batches}")
            Worker(self._stage, self, worker.rank, batches)

    def overlap_pushes(self, source: random.Random) -> None:
        if worker := self._victim(source):
            self._stage.tell(f"the worker of rank {worker.rank} begins to read its next batch during each push")
            worker.overlaps = True


class Worker:
    """One process, which runs the tutorial's loop. A partition belongs to the rank that it equals modulo the ranks."""

    def __init__(self, stage: Stage, job: Job, rank: int, batches: float = math.inf) -> None:
        self._stage, self._job, self.rank = stage, job, rank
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
        self._job.highest_step = max(self._job.highest_step, model.step - 1)
        if model.pending_position is not None:
            self._stage.reach("interrupted pushes repeated")
        while self._await_work(model):
            start = model.position or {}
            end = model.pending_position or self._next_end(start)
            if self.overlaps or self._random.random() < LOOKUP_SHARE:
                self._look_up(model)
            self._finish_push(model)
            self._push(model, self._stage.stream.between(start, end), end)
            self.batches_left -= 1
            if not self.overlaps:
                self._finish_push(model)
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
        if self._stage.story.mode != "asp" and model.step <= self._job.highest_step:
            return True
        start = model.position or {}
        return any(start.get(partition, 0) < size for partition, size in self._sizes().items())

    def _sizes(self) -> dict[int, int]:
        partitions, ranks = self._stage.stream.partitions, self._stage.story.ranks
        return {number: len(events) for number, events in enumerate(partitions) if number % ranks == self.rank}

    def _next_end(self, start: Offsets) -> Offsets:
        most = self._random.randint(1, BATCH_MAX)
        return {partition: min(size, start.get(partition, 0) + most) for partition, size in self._sizes().items()}

    def _look_up(self, model: Model) -> None:
        began_s = self._stage.now_s
        changes = counter.changes_in(model.tables.lookup({counter.SEEN: counter.KEYS}))
        self._stage.ledger.check(
            Read(reader=self.client.name, changes=changes, began_s=began_s, ended_s=self._stage.now_s)
        )

    def _push(self, model: Model, events: list[int], end: Offsets) -> None:
        """Push a batch. If the client rejects it, push it again without its bad events."""
        data = self._stage.stream
        good = [event for event in events if event not in data.bad]
        self._job.highest_step = max(self._job.highest_step, model.step)
        self._stage.ledger.offer(good, counter.declared_rates(model.spec), model.step)
        try:
            pushed = model.push(**counter.gradients(model.spec, data, events), position=end)
        except NonFinite:
            self._stage.reach("bad batches rejected")
            pushed = model.push(**counter.gradients(model.spec, data, good), position=end)
        self._in_flight = pushed, good

    def _finish_push(self, model: Model) -> None:
        if self._in_flight is not None:
            (pushed, events), self._in_flight = self._in_flight, None
            pushed.result()
            self._stage.ledger.acknowledge(events, counter.declared_rates(model.spec), self._stage.now_s)
