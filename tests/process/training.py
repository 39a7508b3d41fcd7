"""Trains the bundled digits model on a cluster and compares the result with a fault-free run.

This module tracks the workers' progress, and the tests inject the faults. The reference run uses plain NumPy and shares
no code with the servers.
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
"""The timeout of calls that should succeed. It is long because, unlike the test's limit, it does not grow with load."""
AHEAD = 3
"""How many steps gated workers may run past the awaited step, so that a fault hits steps in flight."""
STABLE_OPTIONS = ServerOptions(
    flags=(*SMALL.flags, "--election-timeout-ms=5000", "--heartbeat-ms=250", "--prefer-after-ms=0")
)
"""Options that keep leaders in place through stalls of seconds. Closed connections still reveal a killed leader."""

faultless_digest = cache(reference.whole_digest)


def start_gated(cluster: Cluster, gate: StepGate, options: WorkerOptions) -> None:
    """Start a worker like `cluster.start_worker`, but behind the gate."""
    command = gate.command(cluster._worker_command(options))
    cluster.workers[options.rank] = WorkerProcess(options, command, cluster.folder, options.environment)
    cluster.workers[options.rank].start()


class Training:
    """Starts workers that train for `steps` steps.

    If `gated` is true, they run only as far as `until`, `advancing` and `release` allow, and cannot finish early.
    """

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

        def is_reached() -> bool:
            failed = [worker for worker in self._cluster.workers.values() if (worker.code or 0) > 0]
            if self.completed() >= step:
                return True
            assert not failed, failed[0].last_words()
            return False

        self._cluster.wait_for(is_reached, f"step {step}", RUN_TIMEOUT_S)

    def lose(self, node: int) -> None:
        """Kill a server while steps are in flight, then complete another step without it."""
        self.until(self._gate.allowed + 1)
        self._cluster.kill(node)
        self.until(self._gate.allowed + 1)

    @contextmanager
    def advancing(self) -> Iterator[None]:
        """Let gated workers advance during the `with` block, but hold back their last steps.

        The pauses between steps grow, so that few steps cover both short and long actions: 25 steps in the first two
        seconds, and 60 in a minute.
        """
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
        """Allow all remaining steps."""
        self._gate.allow(self.steps)

    def finish(self) -> None:
        """Wait for all workers to finish, and check that their weights are bit-identical to the fault-free run."""
        self.release()
        self._cluster.await_workers(RUN_TIMEOUT_S)
        ends = [records.read(worker.record, rank).end for rank, worker in self._cluster.workers.items()]
        expected = faultless_digest(SEED, RANKS, self.steps, self._network)
        assert [end and end.digest for end in ends] == [expected] * RANKS
