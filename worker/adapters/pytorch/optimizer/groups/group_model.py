"""Provides `DistributedOptimizer.model` and `track()` for a DDP or FSDP2 process group that acts as one rank.

Only the first process of the group holds the rank and has the real `Model`. The classes here call the model in that
process, and broadcast the results to the other processes.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from paramserver.errors import FailedPrecondition
from paramserver.wire.records import STATE_BYTES_MAX, Record
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.optimizer.state.record_finder import KEY
from paramserver.worker.adapters.pytorch.optimizer.state.tracking import Tracker
from paramserver.worker.api.model.gather import Gathered
from paramserver.worker.api.model.loop import is_script
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.api.model.steps import ModelSteps
from paramserver.worker.group import WorkerGroup


class GroupModel:
    """A proxy for `Model` that exists in every process of the group.

    `name`, `rank`, `step`, `grad_norm` and `skipped` have the same value in all processes. `steps` and `gather` are
    collective calls, so all processes must make them. The other members of `Model` work only in the first process.
    """

    def __init__(self, group: WorkerGroup, model: Model | None, between_steps: Callable[[], None]) -> None:
        self._group, self._model, self._between_steps = group, model, between_steps
        self.name, self.rank, self.ranks = group.decide(
            lambda: (self.real.name, self.real.rank or 0, self.real.spec.ranks)
        )
        self.step_was_read = False
        self.run(lambda: None)

    @property
    def step(self) -> int:
        self.step_was_read = self.step_was_read or is_script(sys._getframe(1))
        return int(self._step)

    @property
    def real(self) -> Model:
        assert self._model is not None
        return self._model

    def run(self, function: Callable[[], Any]) -> None:
        """Call the function in the first process, and then copy the model's progress to all processes."""

        def state() -> list[Any]:
            function()
            return [self.real.step, self.real.grad_norm, self.real.skipped]

        self._step, self.grad_norm, self.skipped = self._group.decide(state)

    def steps(self, until: int) -> Iterator[int]:
        self.step_was_read = True
        if self.step >= until:
            self._group.decide(lambda: steps_of(self.real).warn_finished(until, "step"))
        while True:
            self._between_steps()
            if self.step >= until:
                return
            yield self.step

    def gather(self, value: Any, **options: Any) -> Gathered:
        """Gather one value per group, as `Model.gather` does. Only the value of each group's first process is sent."""

        def by_rank() -> list[Any]:
            found = self.real.gather(value, **options)
            return list(zip(found.ranks, found, strict=True))

        return Gathered(dict(self._group.decide(by_rank)))

    def stream(self, *_: Any, **__: Any) -> NoReturn:
        raise FailedPrecondition("stream() does not support DDP, FSDP2 or a process group", "make each process a rank")

    def __getattr__(self, name: str) -> Any:
        if self._model is None:
            if not hasattr(Model, name):
                raise AttributeError(name)
            raise FailedPrecondition(
                f"model.{name} is available only in the first process of the group", "use it under `if rank == 0:`"
            )
        return getattr(self._model, name)


class GroupTracker(Tracker):
    """Implements `track()` for a group. It stores the states of all processes in one record for the group's rank."""

    def __init__(self, group: WorkerGroup, model: GroupModel, *arguments: Any) -> None:
        self._group, self._shared = group, model
        super().__init__(model, *arguments)  # type: ignore[arg-type]

    @property
    def _steps(self) -> ModelSteps:
        return steps_of(self._shared.real)

    def find(self) -> tuple[int, dict[str, Any]] | None:
        found = self._group.decide(self._newest_plain)
        if found is None:
            return self._resumable(None, None)
        step, own, states = found
        records = [Record(KEY, self._shared.rank, step, state) for state in states]
        if own and len(records) == self._group.size:
            return self._resumable(records[self._group.index], records[self._group.index])
        if own:
            self._resized_group(len(records), self._group.size)
        return self._resumable(records[0], None)

    def _newest_plain(self) -> list[Any] | None:
        record, own = self._newest()
        if record is None:
            return None
        stored = plain_data.loads(record.value)
        return [record.step, record is own, stored.get("processes", [record.value])]

    def computing(self) -> None:
        # The base class would store the tracked state now, during the backward pass. In a group, storing makes
        # collective calls, which are not allowed at that time. Prevent the base class from storing by pretending that
        # the state is already stored.
        stored, self._current.record_sent = self._current.record_sent, True
        try:
            super().computing()
        finally:
            self._current.record_sent = stored

    def _store(self) -> None:
        if self._current.record_sent or self._current.record is None:
            return
        states = self._group.collect(lambda: self._to_store(STATE_BYTES_MAX // (self._group.size + 1)))

        def put() -> None:
            value = plain_data.dumps({"processes": states}, "the tracked state of all processes", STATE_BYTES_MAX)
            self._put(value)
            self.wait()

        self._group.decide(put)
        self._current.record_sent = True

    def announce(self) -> None:
        if self._group.leads:
            super().announce()
