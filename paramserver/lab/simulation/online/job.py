"""The launcher, which keeps a worker running for each rank, and the events that happen to workers."""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Iterator

from paramserver.lab.simulation.online.stage import LEASE_MS, Stage
from paramserver.lab.simulation.online.workers import POLL_S, RESTART_S, Peers, Worker
from paramserver.lab.simulation.unattended.programs import sleep, wait_until

EXIT_S = 5
"""How long the launcher waits for workers that it has asked to exit."""
MUTED_S = 0.3


class Job:
    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._current: dict[int, Worker] = {}
        self._holds = 0
        self._frozen_until_s = 0.0
        self._peers = Peers(stage.story.ranks)

    def supervise(self) -> None:
        for rank in range(self._peers.ranks):
            if not self._holds and (rank not in self._current or self._current[rank].has_ended):
                self._current[rank] = Worker(self._stage, self._peers, rank)
        self._stage.after(RESTART_S, self.supervise)

    def is_calm(self) -> bool:
        return self._stage.now_s > self._frozen_until_s

    @contextlib.contextmanager
    def stopped(self, *, kill: bool) -> Iterator[None]:
        """Kill the workers, or let them finish their pushes and exit. Start none until the block ends."""
        self._holds += 1
        running = [worker for worker in self._current.values() if not worker.has_ended]
        for worker in running:
            worker.batches_left = 0
            if kill and not worker.client.is_frozen:
                worker.kill()
        wait_until(lambda: all(worker.has_ended for worker in running), EXIT_S, POLL_S)
        if kill:
            sleep(LEASE_MS / 1000)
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

    def interrupt_push(self, source: random.Random) -> None:
        """Let a worker's pushes miss one data group, and then kill it. A model in several groups keeps half a push."""
        if worker := self._victim(source):
            group = source.choice(self._stage.world.groups[1:])
            self._stage.tell(f"the worker of rank {worker.rank} loses its pushes to group {group}, and is then killed")
            worker.client.mute(group)
            self._stage.after(MUTED_S, worker.kill)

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
            self._current[worker.rank] = Worker(self._stage, self._peers, worker.rank)
        elif batches:
            self._stage.tell(f"a successor starts, which leaves after batch {batches}")
            Worker(self._stage, self._peers, worker.rank, batches)

    def overlap_pushes(self, source: random.Random) -> None:
        if worker := self._victim(source):
            self._stage.tell(f"the worker of rank {worker.rank} begins to read its next batch during each push")
            worker.overlaps = True

    def switch_to_stream(self, _source: random.Random) -> None:
        if not self._stage.plot.uses_stream:
            self._stage.tell("workers that start from now on use model.stream")
            self._stage.plot.uses_stream = True
