"""A simulated training script that drives the real `Engine` as the PyTorch adapter does.

In each step, the script first stores its *tracked state* on the servers. This stands for data that must survive a
restart, such as a scheduler's state. The script then gathers one value from every rank, submits its gradient, and
gathers again.

Submitting a gradient makes it final. The script may also send the gradient early, before submitting it, and may then
withdraw it. Each attempt at a step uses a different gradient. In addition to the simulator's faults, the worker is
killed at the points in a step where recovery is hardest.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

import numpy as np

from paramserver.common.conditions import Condition
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.errors import Gone, ParameterServerError
from paramserver.lab.simulation.course import Course
from paramserver.lab.simulation.interface import System
from paramserver.lab.simulation.recipe_reference import Attempt, Recipe
from paramserver.lab.simulation.reference import Array
from paramserver.lab.simulation.worker import REST_S, STEP_TIMEOUT_S, SimulatedWorker
from paramserver.model.plan import StepPlan
from paramserver.model.spec import Mode
from paramserver.numerics.codecs import floats
from paramserver.server.shard.machine.rank_values import GATHER_STEPS_KEPT
from paramserver.wire.frames import PushKind
from paramserver.wire.records import Record
from paramserver.wire.runs import BlockReply, Reply
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.local_update import LocalStep
from paramserver.worker.transport.retry import Budget
from paramserver.worker.types.tensors import Tensors

KEY = "tracked"


@dataclass(slots=True)
class Script:
    """The settings shared by all ranks, and the records that the checks keep across restarts."""

    recipe: Recipe
    tracks: bool
    releasing: Callable[[RecipeWorker], None]
    """Called when a rank is about to release a step, which lets the servers apply it."""
    stored: dict[int, int] = field(default_factory=dict)
    """For each rank, the highest step whose tracked state was acknowledged."""
    resumed: set[tuple[int, int]] = field(default_factory=set)
    """The (rank, step) pairs at which a rank started or resumed training."""
    disputed: set[int] = field(default_factory=set)
    """The steps for which a rank deliberately sent the wrong hyperparameters (`StepPlan`)."""
    offered: defaultdict[tuple[int, str], set[tuple[int, bytes]]] = field(default_factory=lambda: defaultdict(set))
    gathered: dict[tuple[int, str], dict[int, bytes]] = field(default_factory=dict)
    """The first result of each gather, by (position, key). The position is the number of steps completed before the
    gather. `offered` holds the values that the ranks sent.
    """
    resumed_early: set[tuple[int, int]] = field(default_factory=set)
    """The subset of `resumed` in which the rank sent the gradient of its first step early, before submitting it."""

    def __post_init__(self) -> None:
        self.recipe.tracked = KEY if self.tracks else ""


class RecipeWorker(SimulatedWorker):
    def __init__(self, system: System, rank: int, script: Script) -> None:
        super().__init__(system, rank)
        self._script = script
        self._recipe = script.recipe
        self._counts = system.cluster.counts
        self._fixed = script.recipe.spec.mode is Mode.FIXED

    def _read(self, *_: object) -> None:
        """Start no reader, because `Reader` does not support buffers. Other kinds of simulation check reads."""

    async def _train(self, engine: Engine, tensors: Tensors, course: Course) -> None:
        self._script.resumed.add((self.rank, engine.step))
        if self._script.tracks and await self._must_replay(engine):
            try:
                await engine.pull(tensors, version=engine.step - 1)
            except Gone:
                if self._fixed:
                    raise
                await engine.pull(tensors)  # the failed pull may have overwritten some blocks
            else:
                engine.step -= 1
                self._counts["steps replayed"] += 1
        while True:
            step = engine.step
            if tensors.flat.tobytes() != self._recipe.seen(self.rank, step).tobytes():
                raise Violated(f"{self.name} begins step {step} with weights that are not version {step}")
            if self._script.tracks:
                await engine.values.put(engine.lease, Record(KEY, self.rank, step, self._state(step)))
                self._script.stored[self.rank] = max(step, self._script.stored.get(self.rank, 0))
            while course.goal is not None and step >= course.goal:
                await asyncio.sleep(REST_S)
                engine.check()
            try:
                await self._step(engine, tensors, step)
            except ParameterServerError as error:
                if error.condition != Condition.RANKS_DISAGREE or not self._script.disputed & {step, step + 1}:
                    raise
                self._counts["plans rejected"] += 1
                self._system.cluster.scheduler.after(0, self._restart)
                await asyncio.sleep(STEP_TIMEOUT_S)
            self.step = engine.step
            course.step_done(self.rank, self.step)
            if self.step == step + 1 and engine.norm != self._recipe.norms[step] and not self._passed(engine, step):
                raise Violated(f"{self.name}: step {step} has the norm {self._recipe.norms[step]}, not {engine.norm}")
            await self._maybe_die(0.02, within_ms=0)
            await self._gather(engine, self.step, step)

    def _passed(self, engine: Engine, step: int) -> bool:
        """Return whether the step was completed while this rank was not a member."""
        return not self._fixed and engine.lease.step > step

    # --- tracked state (S17 tracked-state)

    def _state(self, step: int) -> bytes:
        return f"rank {self.rank} begins step {step}".encode()

    async def _must_replay(self, engine: Engine) -> bool:
        step, stored = engine.step, self._script.stored.get(self.rank, -1)
        record, _ = await engine.values.get(step, KEY, self.rank)
        found = -1 if record is None else record.step
        if record is not None and record.value != self._state(found):
            raise Violated(f"{self.name}: the record of step {found} holds {record.value!r} (S17 tracked-state)")
        if not max(stored, step - 1 if self._fixed else -1) <= found <= step:
            raise Violated(f"{self.name} stored step {stored}, resumes at {step} and finds {found} (S17 tracked-state)")
        self._counts["records restored"] += found == step
        return 0 <= found == step - 1

    # --- the step

    async def _step(self, engine: Engine, tensors: Tensors, step: int) -> None:
        source, layout, plan = self._random, engine.layout, self._recipe.plan(step)
        if self._fixed and self.rank and source.random() < 0.01:
            self._script.disputed.add(step)
            plan = replace(plan, groups=self._recipe.plan(step + 1).groups)
        weights, tensors.flat = tensors.flat, np.full_like(tensors.flat, np.nan)
        attempt = partial(self._attempt, engine, step, weights)
        early = source.random() < 0.5 and engine.can_hold
        if early:
            sent = attempt(skips=False)
            self._script.resumed_early |= self._script.resumed & {(self.rank, step)}
            control = self._begin(engine, tensors, step, plan, sent, source.randrange(layout.trained_blocks + 1))
            if not self._fixed and self._system.course(self.model).goal is None and source.random() < 0.15:
                self.stand_still(1500)  # longer than the lease
        await asyncio.sleep(source.randrange(40) / 1000)
        await self._gather(engine, step, step)
        if early and source.random() < (0.5 if self._recipe.updated(step) else 0.15):
            await engine.withdraw()
            self._counts["steps withdrawn"] += 1
            self._counts["steps withdrawn that other ranks had made"] += bool(self._recipe.updated(step))
            early = False
        if not early:
            sent = attempt(skips=source.random() < 0.06)
            control = self._begin(engine, tensors, step, plan, sent, None)
        self._counts["steps submitted after a hold"] += early
        sent.submitted = True
        control.submit(sent.absent, None if sent.values is None else sent.values[layout.trained_elements :])
        engine.hand_over(range(layout.blocks))
        dying = asyncio.create_task(self._maybe_die(0.04, within_ms=20))
        await engine.wait(Budget(STEP_TIMEOUT_S, f"step {step}", asyncio.get_running_loop().time))
        await dying

    def _attempt(self, engine: Engine, step: int, weights: Array, *, skips: bool) -> Attempt:
        """Compute a gradient and buffers that differ from those of every earlier attempt."""
        layout, earlier = engine.layout, self._recipe.attempts[self.rank, step]
        values = self._recipe.gradient(self.rank, step, weights) * np.float32(1 + len(earlier) / 8)
        absent = frozenset(at for at in range(len(layout.spec.tensors)) if self._random.random() < 0.25)
        for position in absent:
            values[layout.tensor_slice(position)] = 0
        earlier.append(Attempt(engine.lease.lease_epoch, None if skips else values, absent))
        return earlier[-1]

    def _begin(
        self, engine: Engine, tensors: Tensors, step: int, plan: StepPlan, sent: Attempt, early: int | None
    ) -> StepControl:
        """Start a step. `early` is the number of blocks to send before submitting, or None to submit immediately."""
        layout = engine.layout
        control = StepControl(layout, plan, hold=early is not None)
        control.leave_out(sent.absent)
        empty = [block for block in range(layout.blocks) if sent.absent.issuperset(layout.tensors_in(block))]
        kind = PushKind.SKIP if sent.values is None else PushKind.GRADIENT
        ready = None if early is None else set(range(early))
        if (local := engine.begin(step, kind, sent.values, tensors, empty, ready, control).local) is not None:
            self._count_local(local)
        changed = control.changed

        def releasing() -> None:
            self._script.releasing(self)
            changed()

        control.changed = releasing
        return control

    def _count_local(self, local: LocalStep) -> None:
        """Count the situations that occur in a local update, in which the worker applies the summed gradient itself.
        `_train` checks the resulting weights.
        """
        summed, applied = local.summed, local.applied

        def counted_sum(block: int, arrived: BlockReply, divisor: int) -> None:
            before = local.sums().get(block)
            summed(block, arrived, divisor)
            after = local.sums()[block]
            if before is not None and before.values is not None and after.values is not None:
                other = floats(before.values).tobytes() != floats(after.values).tobytes()
                self._counts["returned sums computed differently"] += other

        def counted_update(block: int, arrived: BlockReply, reply: Reply) -> bool:
            done = applied(block, arrived, reply)
            self._counts["blocks updated locally" if done else "blocks pulled with their state"] += 1
            return done

        vars(local).update(summed=counted_sum, applied=counted_update)

    # --- gathers (S18 gathers-are-final)

    async def _gather(self, engine: Engine, position: int, step: int) -> None:
        """Run and check a gather before or after `step`. All ranks skip the same random half of these gathers."""
        script, name = self._script, (position, f"{step}/0/")
        if stream(self._system.cluster.seed, f"gather {step} {position > step}").random() < 0.5:
            return
        value = f"life {self.life}".encode()
        script.offered[name].add((self.rank, value))
        result = await engine.values.gather(engine.lease, *name, value)
        what = f"{self.name}: the gather for step {step} at position {position} gave {result}"
        if not script.offered[name].issuperset(result.items()):
            raise Violated(f"{what}, which the ranks did not send (S18 gathers-are-final)")
        expired = not self._fixed and self._recipe.updated(position + GATHER_STEPS_KEPT)
        if script.gathered.setdefault(name, result) != result and not expired:
            raise Violated(f"{what}, and earlier {script.gathered[name]} (S18 gathers-are-final)")
        self._counts["gathers"] += 1
        self._counts["gathers repeated after a restart"] += result.get(self.rank, value) != value
        for rank in set(range(self._recipe.spec.ranks)) - set(result) if self._fixed else ():
            past = script.resumed_early if position == step else script.resumed
            if script.tracks or (rank, position) not in past:
                raise Violated(f"{what}, but rank {rank} did not restart past it (S18 gathers-are-final)")
            self._counts["gathers that a rank restarted past"] += 1

    # --- restarts

    def draw_absence_ms(self) -> int:
        """Return a random downtime. In elastic training, the longer choice exceeds the lease."""
        return self._random.choice((10, 100 if self._fixed else 1500))

    async def _maybe_die(self, probability: float, *, within_ms: int) -> None:
        if self._random.random() < probability:
            kill = partial(self._system.kill, self, self.draw_absence_ms())
            self._system.cluster.scheduler.after(self._random.randrange(within_ms * MS + 1), kill)
            await asyncio.sleep(0.001)

    def _restart(self) -> None:
        """Simulate exiting with an error and being restarted. Unlike a kill, this also happens after the faults end."""
        self.die()
        self.start()
