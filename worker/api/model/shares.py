"""Uploads values that are identical on all ranks, with each rank sending only its share of the blocks.

The values are stored in a model with the optimizer `Replace` and the reduction SUM. For each block, one rank sends the
values and the other ranks send an empty contribution. Every rank also sends a digest of all the values, so nothing is
stored if the ranks disagree (S14 one-plan).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from paramserver.model.plan import StepPlan
from paramserver.numerics.types import Flat
from paramserver.wire.frames import PushKind
from paramserver.worker.api.model.model import Model, components
from paramserver.worker.push.control import StepControl
from paramserver.worker.transport.retry import Budget
from paramserver.worker.types.param_groups import plan_of


class Shares:
    def __init__(self, model: Model, timeout: float | None) -> None:
        self.model = model
        self._handle = components(model).handle
        self._timeout = timeout
        self.version = model.step
        """The version that the model will have once the current upload is complete."""
        self.in_flight = False

    def own_blocks(self) -> list[int]:
        """Return the blocks that this rank uploads. The blocks are assigned so that each rank's uploads are spread over
        all Raft groups.
        """
        engine = self._handle.engine
        groups, ranks = len(engine.model.shards), engine.model.spec.ranks
        blocks = range(engine.layout.trained_blocks)
        return [block for block in blocks if sum(divmod(block, groups)) % ranks == engine.rank]

    def start(self, values: Flat, blocks: Collection[int], digest: str, buffers: Mapping[str, Any]) -> None:
        """Start uploading these blocks of `values`, which must not change until `wait` returns.

        If no rank sends a block or a buffer, it keeps its previous values.
        """
        handle, step = self._handle, self.version
        handle.check()
        engine, layout = handle.engine, handle.engine.layout
        control = StepControl(layout, plan_of(layout.spec, StepPlan(tracked=digest), None))
        given, buffer_values = handle.preparer.buffers(buffers)
        control.submit({at for at, one in enumerate(layout.spec.tensors) if one.buffer} - given, buffer_values)
        empty = set(range(layout.trained_blocks)).difference(blocks)
        budget = self._budget(None)

        async def work() -> None:
            engine.begin(step, PushKind.GRADIENT, values, None, empty, control=control)
            await engine.wait(budget)

        handle.calls.start_step(work(), budget, self._what, engine.why)
        self.version, self.in_flight = step + 1, True

    def wait(self, timeout: float | None = None) -> None:
        """Wait until the shares of all ranks are durable. After DeadlineExceeded it may be called again."""
        if not self.in_flight:
            return
        self._handle.check()
        engine, calls, budget = self._handle.engine, self._handle.calls, self._budget(timeout)

        async def work() -> None:
            engine.check()
            await engine.wait(budget, names_ranks=True)

        calls.result(calls.start_step(work(), budget, self._what, engine.why))
        self.in_flight = False

    @property
    def _what(self) -> str:
        return f"storing the ranks' shared state in {self.model.name!r}"

    def _budget(self, timeout: float | None) -> Budget:
        return self._handle.calls.budget(self._timeout if timeout is None else timeout, self._what)
