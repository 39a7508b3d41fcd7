"""Ranks that train the bundled digits on a cluster, and the bits they must end with.

Owns the workers' progress, read as they write it, and the comparison with the faultless run in plain NumPy, which
shares no code with servers. Must not know: what is done to the cluster meanwhile.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

from paramserver.lab import records
from paramserver.lab.chaos import reference
from paramserver.lab.cluster import Cluster, ServerOptions, WorkerOptions, WorkerProcess
from tests.process.small import SMALL
from tests.process.step_gate import StepGate

RANKS = 2
SEED = 3
MODEL = "digits"
RUN_TIMEOUT_S = 100.0
PATIENT_S = 600.0
"""For calls that should succeed. A client's timeout does not stretch on a busy machine; the test's own limit does."""
AHEAD = 3
"""Gated workers may go so far beyond the step that is awaited, so that a fault meets steps that are under way."""
CALM = ServerOptions(flags=(*SMALL.flags, "--election-timeout-ms=5000", "--heartbeat-ms=250", "--prefer-after-ms=0"))
"""Leaders stay though a process or a disk stalls for seconds. A killed one is noticed by its closed connections."""

faultless_digest = cache(reference.whole_digest)


def start_gated(cluster: Cluster, gate: StepGate, options: WorkerOptions) -> None:
    """As `cluster.start_worker`."""
    command = gate.command(cluster._worker_command(options))
    cluster.workers[options.rank] = WorkerProcess(options, command, cluster.folder, options.environment)
    cluster.workers[options.rank].start()


class Training:
    """Starts the workers; they train until the model has made `steps` steps. `gated`: only as far as `until`, `going`
    and `release` let them, so that it is never over too soon."""

    def __init__(
        self, cluster: Cluster, steps: int, *, network: str = "mlp", model: str = MODEL, gated: bool = False
    ) -> None:
        self._cluster, self.steps, self._network, self.model = cluster, steps, network, model
        self._gate = StepGate(cluster.folder)
        for rank in range(RANKS):
            options = WorkerOptions(
                rank=rank,
                ranks=RANKS,
                steps=steps,
                model_name=model,
                seed=SEED,
                device="numpy",
                flags=(f"--model={network}", f"--timeout={PATIENT_S}"),
            )
            if gated:
                start_gated(cluster, self._gate, options)
            else:
                cluster.start_worker(options)
        self._tails = {rank: records.Tail(worker.record) for rank, worker in cluster.workers.items()}
        self._completed = dict.fromkeys(self._tails, 0)

    def completed(self) -> int:
        """Steps completed by the slowest worker."""
        for rank, tail in self._tails.items():
            for event in tail.read():
                if isinstance(event, records.Step):
                    self._completed[rank] = max(self._completed[rank], event.step + 1)
        return min(self._completed.values())

    def until(self, step: int) -> None:
        self._gate.allow(step + AHEAD)
        self._cluster.wait_for(lambda: self.completed() >= step, f"step {step}", RUN_TIMEOUT_S)

    def lose(self, node: int) -> None:
        """Kill that server while steps are under way, and make one more without it."""
        self.until(self._gate.allowed + 1)
        self._cluster.kill(node)
        self.until(self._gate.allowed + 1)

    @contextmanager
    def going(self) -> Iterator[None]:
        """Gated workers make steps meanwhile, but never the last ones. The pauses grow, so that few steps fill a short
        action as well as a long one: 25 in the first two seconds, 60 in a minute."""
        over = threading.Event()

        def pace() -> None:
            pause_s = 0.02
            while not over.wait(pause_s):
                self._gate.allow(min(self._gate.allowed + 1, self.steps - AHEAD))
                pause_s *= 1.1

        pacing = threading.Thread(target=pace)
        pacing.start()
        try:
            yield
        finally:
            over.set()
            pacing.join()

    def release(self) -> None:
        """Gated workers may go to the end."""
        self._gate.allow(self.steps)

    def finish(self) -> None:
        """All workers end well, with the bits of the faultless run."""
        self.release()
        self._cluster.await_workers(RUN_TIMEOUT_S)
        ends = [records.read(worker.record, rank).end for rank, worker in self._cluster.workers.items()]
        expected = faultless_digest(SEED, RANKS, self.steps, self._network)
        assert [end and end.digest for end in ends] == [expected] * RANKS
