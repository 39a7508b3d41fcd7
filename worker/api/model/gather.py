"""The component of `Model` that exchanges a small value between the ranks (S18 gathers-are-final)."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Mapping
from typing import Any

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.wire.records import GATHER_BYTES_MAX
from paramserver.worker import plain_data
from paramserver.worker.api.arguments import check_version
from paramserver.worker.api.model.handle import Handle
from paramserver.worker.api.model.steps import ModelSteps
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.device.batches import with_host_arrays
from paramserver.worker.push.rounds import MemberEngine

KEY_CHARACTERS_MAX = 50


class Gathered(list[Any]):
    """The values of a gather, in the order of the ranks. `ranks` lists the rank that each value came from."""

    def __init__(self, values: Mapping[int, Any]) -> None:
        self.ranks = tuple(sorted(values))
        super().__init__(values[rank] for rank in self.ranks)


class Gathers:
    def __init__(self, handle: Handle, steps: ModelSteps) -> None:
        self._handle = handle
        self._steps = steps
        self._gathers: Counter[tuple[int, int, str]] = Counter()
        """The number of finished gathers since this handle last pushed, by (position, step, key).

        The position is the step that the handle will push next. The step and the key are the caller's arguments.
        """

    def start(self, value: Any, step: int, key: str, timeout: float | None, *, blocks: bool = True) -> Future[Gathered]:
        """Start a gather. Unless the script waits for it (`blocks`), it counts as no part of a step."""
        self._handle.check()
        check_version("step", step)
        if not isinstance(key, str) or len(key) > KEY_CHARACTERS_MAX or not key.isprintable():
            raise InvalidArgument(f"key {key!r}", f"expected a string of at most {KEY_CHARACTERS_MAX} characters")
        engine = self._handle.engine
        if engine.rank is None or isinstance(engine, MemberEngine):
            cause = f"this handle of model {self._handle.name!r} cannot gather"
            raise FailedPrecondition(cause, "open a model that is trained in steps, with rank=...")
        if engine.model.spec.mode.asynchronous:
            cause = f"gather() needs all ranks at one step, but model {self._handle.name!r} is asynchronous"
            raise FailedPrecondition(cause, "use mode=paramserver.bsp(), or let each rank decide for itself")
        value = with_host_arrays(value, "the value of gather()", depth=4)
        data = plain_data.dumps(value, "the value of gather()", GATHER_BYTES_MAX, cupy=True)
        position = max(engine.step, self._steps.pushed)
        self._gathers = Counter({call: count for call, count in self._gathers.items() if call[0] == position})
        call = position, step, key
        earlier = self._gathers[call]
        if earlier and step >= position:
            # This is a second gather with the same key for a step that has not been pushed. A rank that restarted
            # between the two calls would not know which of them it is making, so reject it.
            raise FailedPrecondition(
                f"gather() was already called for step {step}, which has not been pushed yet",
                "pass a different key= in each call",
            )

        attempt = 0 if engine.loop_ends is None else engine.loop_ends.attempt_at(position)
        name = f"{step}/{earlier}.{attempt}/{key}" if attempt else f"{step}/{earlier}/{key}"

        async def work() -> Gathered:
            with engine.meter.gathering() if blocks else contextlib.nullcontext():
                values = await engine.with_peers(engine.values.gather(engine.lease, position, name, data))
            self._gathers[call] += 1
            return Gathered({rank: plain_data.loads(one) for rank, one in values.items()})

        return self._handle.calls.start(
            work(), timeout, f"gather for step {step} of {self._handle.name!r}", engine.values.why
        )


def start_once(steps: ModelSteps, value: Any, step: int, key: str, timeout: float | None) -> Future[Gathered]:
    """Start a gather for a caller that never uses the same key twice in one step."""
    return Gathers(steps._handle, steps).start(value, step, key, timeout, blocks=False)


def gather_once(steps: ModelSteps, value: Any, step: int, key: str, timeout: float | None) -> Gathered:
    """Like `start_once`, but wait for the result."""
    return steps.result(Gathers(steps._handle, steps).start(value, step, key, timeout))
