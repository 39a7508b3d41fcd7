"""`Model.gather`: exchanges a small value between the ranks (S18 gathers-are-final)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from paramserver.wire.records import GATHER_BYTES_MAX
from paramserver.worker import plain_data
from paramserver.worker.arguments import check_version
from paramserver.worker.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.futures import Future
from paramserver.worker.model_rounds import ModelRounds
from paramserver.worker.push.rounds import MemberEngine

KEY_CHARACTERS_MAX = 50


class Gathered(list[Any]):
    """The values of a gather, in the order of the ranks. `ranks` lists the rank that each value came from."""

    def __init__(self, values: Mapping[int, Any]) -> None:
        self.ranks = tuple(sorted(values))
        super().__init__(values[rank] for rank in self.ranks)


class ModelGather(ModelRounds):
    """The part of `Model` that exchanges values."""

    _gathers: Counter[tuple[int, int, str]]
    """By position, step and key: the gathers that this handle has finished since it last pushed."""

    def gather(self, value: Any, *, step: int, key: str = "", timeout: float | None = None) -> Gathered:
        """Exchange a small value with the other ranks, such as a loss or the decision to stop early.

        Every rank must make the same call between the same two steps, and every rank receives the same list. A rank
        that is restarted and repeats the call receives the stored list. If a rank is restarted past the call before it
        sent its value, the others receive a list without that value; `DistributedOptimizer.track` prevents this.

        Args:
            value: at most 64 KiB of numbers, strings, lists, dictionaries, NumPy arrays or PyTorch tensors.
            step: the step of the training loop that the value belongs to.
            key: distinguishes several calls for a step that has not been pushed yet.
            timeout: seconds; None uses the client's.

        Returns:
            A list of the values in the order of the ranks. Its attribute `ranks` lists those ranks.

        Raises:
            InvalidArgument: the value is too large or has an unsupported type.
            FailedPrecondition: the handle holds no rank, a key is needed, or a server is too old.
            DeadlineExceeded: a rank did not make the call. The error names it.
        """
        return self._calls.result(self._start_gather(value, step, key, timeout))

    def _start_gather(self, value: Any, step: int, key: str, timeout: float | None) -> Future[Gathered]:
        self._check()
        check_version("step", step)
        if not isinstance(key, str) or len(key) > KEY_CHARACTERS_MAX or not key.isprintable():
            raise InvalidArgument(f"key {key!r}", f"expected a string of at most {KEY_CHARACTERS_MAX} characters")
        engine = self._engine
        if engine.rank is None or isinstance(engine, MemberEngine):
            cause = f"this handle of model {self.name!r} cannot gather"
            raise FailedPrecondition(cause, "open a model that is trained in steps, with rank=...")
        if engine.model.spec.mode.asynchronous:
            cause = f"gather() needs all ranks at one step, but model {self.name!r} is asynchronous"
            raise FailedPrecondition(cause, "use mode=paramserver.bsp(), or let each rank decide for itself")
        data = plain_data.dumps(value, "the value of gather()", GATHER_BYTES_MAX)
        position = max(engine.step, self._pushed)
        self._gathers = Counter({call: count for call, count in self._gathers.items() if call[0] == position})
        call = position, step, key
        earlier = self._gathers[call]
        if earlier and step >= position:
            # A restarted rank may resume between the two calls, and could not tell which of them it is making.
            raise FailedPrecondition(
                f"gather() was already called for step {step}, which has not been pushed yet",
                "give each call a key= of its own",
            )

        async def work() -> Gathered:
            values = await engine.values.gather(engine.lease, position, f"{step}/{earlier}/{key}", data)
            self._gathers[call] += 1
            return Gathered({rank: plain_data.loads(one) for rank, one in values.items()})

        return self._calls.start(work(), timeout, f"gather for step {step} of {self.name!r}", engine.values.why)
