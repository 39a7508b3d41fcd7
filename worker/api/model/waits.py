"""Lets an adapter find out why a handle waits for other ranks, and end such a wait."""

from __future__ import annotations

from collections.abc import Collection, Coroutine
from typing import Any, TypeVar

from paramserver.errors import ParameterServerError
from paramserver.wire.records import Record
from paramserver.worker.api.model.handle import Handle

T = TypeVar("T")
CALL_S = 5.0


class Waits:
    """The waits of one handle. Any thread may call the methods, also while a step or a gather is in flight."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle

    def gather_lacks(self, rank: int) -> bool:
        return rank in self._handle.engine.values._missing

    def fail_step(self, error: ParameterServerError) -> None:
        self._handle.calls.thread.call_soon(lambda: self._handle.engine.fail(error))

    def absent_ranks(self) -> Collection[int]:
        return self._call(self._handle.reader.absent_ranks())

    def get_record(self, step: int, key: str, rank: int) -> Record | None:
        return self._call(self._handle.engine.values.get(step, key, rank))[0]

    def put_record(self, record: Record) -> None:
        engine = self._handle.engine
        self._call(engine.values.put(engine.lease, record))

    def _call(self, work: Coroutine[Any, Any, T]) -> T:
        try:
            self._handle.check()
        except ParameterServerError:
            work.close()
            raise
        return self._handle.calls.result(self._handle.calls.start(work, CALL_S, "looking for a deadlock"))
