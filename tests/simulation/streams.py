"""Workers that count the events of a stream under faults, in every mode with ranks (S26, S27).

Each batch has a random size, so only the stored positions can tell a restarted worker what to push. Event `n` adds 1
and `n + 1` to its rank's two columns, so `counts_in` shows that each block has the events 0, 1, 2 and so on exactly
once. Sometimes a worker pushes a huge gradient without checking it, as an older client would. Leaders must reject it.
"""

import asyncio
import contextlib
from dataclasses import replace

import numpy as np

from paramserver import errors
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.profile import between
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import stream
from paramserver.lab.simulation.campaign import COUNTING, draw_case, quiet
from paramserver.lab.simulation.counting import COLUMNS, SAVE_EVERY_MS, CountingLoad, CountingWorker, counts_in
from paramserver.lab.simulation.reference import Training
from paramserver.lab.simulation.system import STEPS_AFTER, run_load
from paramserver.lab.simulation.worker import REST_S, STEP_TIMEOUT_S
from paramserver.model.spec import Mode, NonFinite, Reduction
from paramserver.numerics.optimizers import momentum
from paramserver.wire.frames import PushKind
from paramserver.worker import plain_data
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.positions import decoded
from paramserver.worker.transport.retry import Budget

MODES = (Mode.FIXED, Mode.ELASTIC, Mode.SSP, Mode.ASP)
HUGE = 3e38


class StreamWorker(CountingWorker):
    def __init__(self, system, rank):
        super().__init__(system, rank)
        self.local_update = False
        if not system.mode.asynchronous:
            self.engine = Engine

    async def _open_and_train(self, *parts):
        while True:
            try:
                await super()._open_and_train(*parts)
            except errors.NonFinite:
                self.training = False
                self._system.cluster.counts["overflow rejected"] += 1

    async def _save(self, spec):
        system = self._system
        while system.mode is not Mode.ELASTIC:
            await asyncio.sleep(between(self._random, SAVE_EVERY_MS) / 1000)
            with contextlib.suppress(errors.FailedPrecondition):  # The save's pin has expired.
                if not system.healed:
                    self._check_checkpoint(await self._saver.run(spec.name, None, lambda *_: None))
        await asyncio.Event().wait()

    def _check_checkpoint(self, saved):
        spec = saved.spec
        counts = counts_in(saved.weights, spec.ranks, "a checkpoint").min(axis=0)
        steps = saved.scalars[:, -spec.ranks :].min(axis=0) if spec.mode.asynchronous else [saved.step] * spec.ranks
        positions = [0] * spec.ranks
        for record in saved.records:
            before, after = plain_data.loads(record.value)
            positions[record.rank] = decoded(before if record.step == steps[record.rank] else after) or 0
        if positions != counts.tolist():
            raise Violated(f"a checkpoint has the events {counts.tolist()}, but the positions {positions}")
        self._system.cluster.counts["checkpoints"] += 1

    async def _train(self, engine, tensors, course):
        system, positions, rank = self._system, engine.positions, self.rank
        await positions.restore(engine.step)
        system.cluster.counts["batch repeated"] += positions.pending is not None
        while True:
            step, start = engine.step, decoded(positions.applied) or 0
            self._check_position(start, decoded(positions.pending), tensors)
            await asyncio.sleep(between(self._random, (0, 40)) / 1000)
            while step >= system.goal(rank):
                await asyncio.sleep(REST_S)
                engine.check()
            end = decoded(positions.pending) or start + self._random.randrange(1, 4)
            gradient = np.zeros_like(tensors.flat)
            gradient[2 * rank :: COLUMNS] = start - end
            gradient[2 * rank + 1 :: COLUMNS] = -sum(range(start + 1, end + 1))
            if not system.healed and self._random.random() < 0.1:
                gradient[:] = HUGE
            control = StepControl(engine.layout)
            control.position = positions.checked(end, step)
            control.submit((), None)
            system.begun_steps[rank], system.ends[rank] = step + 1, end
            engine.begin(step, PushKind.GRADIENT, gradient, tensors, control=control)
            await engine.wait(Budget(STEP_TIMEOUT_S, f"step {step}", asyncio.get_running_loop().time))
            self.step = system.acknowledged_steps[rank] = engine.step
            if positions.pending is None:
                system.batches[rank] = start, end
            course.step_done(rank, self.step)

    def _check_position(self, start, pending, tensors):
        system = self._system
        if np.abs(tensors.flat).max() > 2**24:
            raise Violated(f"{self.name} has weights with a huge gradient (S26 no-silent-overflow)")
        if system.mode is Mode.ELASTIC:  # The last acknowledged batch may be pending again, but no other.
            first, last = system.batches[self.rank]
            if not (last <= start <= system.ends[self.rank] or (start, pending) == (first, last)):
                raise Violated(f"{self.name} continues at {start} after its batch from {first} to {last}")
            return
        own = counts_in(tensors.flat, len(system.ends), self.name)[:, self.rank]
        if own.min() != start or own.max() not in (start, pending):
            raise Violated(f"{self.name} has the positions {start} and {pending}, but the events {own} (S27 positions)")
        system.cluster.counts["half a batch completed"] += int(own.max() > start)


class StreamLoad(CountingLoad):
    def __init__(self, seed, load_ms, mode, one_block=False):
        super().__init__(seed=seed, load_ms=load_ms)
        self.mode, self._leaves_for_good, spec = mode, None, self.training.spec
        spec = replace(
            spec,
            mode=mode,
            staleness=spec.staleness if mode is Mode.SSP else 0,
            optimizer=momentum(1.0, 0.0),
            reduction=Reduction.SUM,
            non_finite=stream(seed, "policy").choice((NonFinite.REJECT, NonFinite.SKIP)),
        )
        if one_block:  # An asynchronous push then has its position in its own entry (Y7 one-entry-per-push).
            spec = replace(spec, tensors=(replace(spec.tensors[0], shape=(spec.block_bytes // 4,)),))
        self.training = Training(seed, spec)
        self.training.initial = np.zeros_like(self.training.initial)
        self.ends = [0] * spec.ranks
        """The position of each rank's last push that has begun."""
        self.batches = [(0, 0)] * spec.ranks
        """The first and last position of each rank's last acknowledged push."""

    def _new_worker(self, rank):
        return StreamWorker(self, rank)

    def heal(self):
        super().heal()
        if self.mode is not Mode.ASP:
            self._goals = [STEPS_AFTER + max(self.begun_steps)] * len(self.ends)

    def _check_counts(self, node, machine):
        for block in (block for shard in machine.shards.values() for block in shard.block_versions):
            if self.mode is not Mode.ELASTIC:
                if (counts := counts_in(block.weights, len(self.ends), f"node {node}")[0].tolist()) != self.ends:
                    raise Violated(f"node {node}: a block has the events {counts}, not {self.ends}")


def run_stream(seed: int, mode: Mode, *, one_block: bool = False) -> Report:
    with quiet():
        case = draw_case(seed, kind=COUNTING)
        return run_load(case, StreamLoad(seed, case.options.load_ms, mode, one_block))
