"""Kills and adds workers during elastic training (E1 elastic-ranks).

The regular workloads have fixed ranks, so each of these faults starts its own elastic model and workers. A fault is
over when the remaining and the new workers have completed steps.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count

from paramserver.lab.chaos.kinds import Injection, fault
from paramserver.lab.chaos.load import ONE_THREAD, STEPS_FOR_EVER
from paramserver.lab.chaos.scene import Draw, Scene
from paramserver.lab.cluster import PARAMSERVER
from paramserver.lab.records import Step, Tail
from paramserver.processes.child import Child
from paramserver.processes.errors import ProcessError

MODEL = "elastic"
WORKERS = 2
STEPS = 5
"""The number of steps after which a worker counts as training."""
_numbers = count(1)


class Comer:
    """A worker process that joins the elastic model without asking for a particular rank."""

    def __init__(self, scene: Scene) -> None:
        cluster, self.name = scene.cluster, f"elastic {next(_numbers)}"
        record = cluster.folder / f"{self.name.replace(' ', '-')}.record"
        command = [*PARAMSERVER, "worker", "--servers", cluster.running_endpoints, "--elastic", "--model-name", MODEL]
        command += ["--steps", str(STEPS_FOR_EVER), "--device", "numpy", "--record", str(record)]
        command += ["--pace-ms", str(scene.load.plan.digits_pace_ms)]
        self.process: Child = cluster.start_child(self.name, command, ONE_THREAD)
        self._scene, self._tail = scene, Tail(record)
        self.times: list[float] = []

    def await_steps(self) -> None:
        """Wait until the worker has completed STEPS more steps."""
        since_s = time.monotonic()

        def enough() -> bool:
            self.times += [event.time_s for event in self._tail.read() if isinstance(event, Step)]
            if not self.process.running:
                raise ProcessError(f"{self.name} exited with {self.process.code}", self.process.last_words())
            return sum(time_s >= since_s for time_s in self.times) >= STEPS

        self._scene.until(enough, f"steps of {self.name}")


@contextmanager
def training(scene: Scene) -> Iterator[list[Comer]]:
    """Start WORKERS workers and yield their list once they train. On exit, kill every worker in the list."""
    workers = [Comer(scene) for _ in range(WORKERS)]
    try:
        for worker in workers:
            worker.await_steps()
        yield workers
    finally:
        for worker in workers:
            worker.process.kill()


@fault("kill_worker_for_good", rows=(28,), hold_s=(0.2, 0.5), recovers_s=60.0)
def kill_worker_for_good(scene: Scene, draw: Draw) -> Injection:
    with training(scene) as workers:
        lost = draw.choice.choice(workers)
        scene.begins()
        lost.process.kill()
        workers.remove(lost)
        scene.workers += [worker.times for worker in workers]
        for worker in workers:
            worker.await_steps()  # Training resumes when the killed worker's lease expires.
        yield f"{lost.name}, one of {WORKERS} workers"


@fault("join_worker", rows=(28,), hold_s=(0.2, 0.5), recovers_s=60.0)
def join_worker(scene: Scene, _draw: Draw) -> Injection:
    with training(scene) as workers:
        scene.begins()
        scene.workers += [worker.times for worker in workers]
        workers.append(Comer(scene))
        for worker in reversed(workers):
            worker.await_steps()
        yield f"{workers[-1].name}, in addition to {WORKERS} workers"
