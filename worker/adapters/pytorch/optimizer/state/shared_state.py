"""Stores state that is equal on all ranks with every step, such as optimizer state or an average of the weights.

The state is serialized to bytes (`snapshot.py`) and written to the *store*, which is a second model on the servers.
Each rank uploads only its *share* of the store's blocks, in the background.

A store has a fixed size. If the state outgrows it, the ranks create a new store. Version 0 of a store is empty, and
each later version holds the state of one step. For example, a store that is created for step 40 holds step 40 in
version 1 and step 41 in version 2.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.common.conditions import Condition
from paramserver.errors import DeadlineExceeded, FailedPrecondition, Gone, InvalidArgument, NotFound
from paramserver.model.companions import Companion, store_of
from paramserver.wire.records import STATE_BYTES_MAX, Record
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.common.connection import once_free
from paramserver.worker.adapters.pytorch.optimizer.deadlocks import Deadlocks
from paramserver.worker.adapters.pytorch.resume.snapshot import Snapshot, difference, restored
from paramserver.worker.api.client.client import Client, budget_of
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.api.model.shares import Shares
from paramserver.worker.checkpoint.shared_state import KEY
from paramserver.worker.cluster.companions import TENSOR, companions_in, store_spec, stores_in

log = logging.getLogger("paramserver")

DIVERGENCE = "divergence"
"""If the ranks' states differ, each rank publishes a description of its state on the servers under this key."""
EXPLAIN_S = 10.0
"""The time that a rank waits for another rank to publish its description under `DIVERGENCE`."""
_UPLOAD = "the upload of the shared state"
_POLL_S = 0.05
_LOOK_S = 1.0
_SPARE_BYTES = 64 << 10
_SAME = (
    "every rank must use the same optimizer, hyperparameters, device type and number of threads, and make the same "
    "changes; give an optimizer that draws random numbers a generator that is seeded with the step, create an average "
    "after the DistributedOptimizer, and keep state that differs between ranks below 1 MiB"
)


@contextlib.contextmanager
def needing_new_servers(feature: str) -> Iterator[None]:
    """Explain that the servers need an upgrade if they reject the `Replace` optimizer, which `feature` requires."""
    try:
        yield
    except (InvalidArgument, FailedPrecondition) as error:
        if error.feature != "replace":
            raise
        cause = f"{feature} needs servers of this release ({error.cause})"
        raise FailedPrecondition(cause, "upgrade all servers") from None


def _capacity(snapshot: Snapshot) -> int:
    return (snapshot.size * 17 // 16 // _SPARE_BYTES + 2) * _SPARE_BYTES


def as_record(step: int, state: Mapping[str, Any]) -> Record:
    """Return the shared state of `step` in the form that a checkpoint holds."""
    snapshot = Snapshot(state)
    snapshot.copy_to(data := np.zeros(_capacity(snapshot), np.uint8), [slice(0, snapshot.size)])
    return Record(KEY, 0, step, data.tobytes())


class SharedState:
    """Uploads this rank's share of the shared state, and reads the complete state after a restart."""

    def __init__(self, client: Client, model: Model, deadlocks: Deadlocks, timeout: float | None) -> None:
        self._client, self._model, self._deadlocks, self._timeout = client, model, deadlocks, timeout
        deadlocks.counters[_UPLOAD] = lambda: self.step or 0
        self._store: Companion | None = None
        self._shares: Shares | None = None
        self._bytes = np.empty(0, np.uint8)
        self._captured: tuple[int, Snapshot] | None = None
        """The step and the snapshot that have been captured but not yet uploaded."""
        self._uploaded: tuple[int, Snapshot] | None = None
        self._moves = self._new = False
        """`_moves` is True if the captured state needs a new store.

        `_new` is True from the creation of a store until the first upload to that store completes.
        """

    def close(self) -> None:
        if self._shares is not None:
            self._shares.model.close()
        self._store = self._shares = None

    # --- resuming

    @property
    def step(self) -> int | None:
        """The newest step whose state is stored or is being uploaded, or None if no store is open."""
        return None if self._store is None or self._shares is None else self._store.step(self._shares.version)

    def open(self) -> None:
        """Open the newest store that is not empty, if there is one, and claim this rank in it."""
        for store in self._stores() if self._store is None else ():
            with contextlib.suppress(NotFound):
                self._open(store)
                if self._shares is not None and self._shares.version:
                    return
                self.close()

    def _stores(self) -> list[Companion]:
        return stores_in(self._client.models(timeout=self._timeout), steps_of(self._model).description)

    def _open(self, store: Companion, *spec: Any, **options: Any) -> None:
        options |= {"rank": self._model.rank, "timeout": self._timeout}
        opened = once_free(lambda: self._client.model(store.name, *spec, **options))
        self.close()
        self._store, self._shares = store, Shares(opened, self._timeout)

    def read(self, step: int) -> dict[str, Any]:
        """Return the state with which `step` began. Raises Gone if the store does not have that step."""
        if self._store is None or self._shares is None or self._store.version(step) < 1:
            raise Gone(f"model {self._model.name!r} has no shared state of step {step}", "load a checkpoint")
        pulled = self._shares.model.pull(version=self._store.version(step), timeout=self._timeout)
        return restored(pulled.flat.view(np.uint8))

    # --- storing

    @property
    def pending(self) -> bool:
        """Whether a state has been captured but not yet uploaded."""
        return self._captured is not None

    def capture(self, step: int, state: Mapping[str, Any]) -> Snapshot | None:
        """Copy this rank's share of `state` for a later `upload`. `state` is the state with which `step` begins.

        Return the snapshot, or None if this rank has already uploaded the state of that step.

        Raises:
            InvalidArgument: The state cannot be stored.
        """
        snapshot = Snapshot(state)
        if self._uploaded is not None and self._uploaded[0] == step:
            if (changed := difference(self._uploaded[1].header, snapshot.header)) is not None:
                log.warning(
                    "the state of step %d changed after it was stored (%s), and a restart within this step would lose "
                    "the change; make it before flush(), or inside the loop",
                    step,
                    changed,
                )
            return None
        self.wait()
        capacity = 0 if self._shares is None else 4 * steps_of(self._shares.model).layout.elements
        self._moves = self.step is None or self.step < step - 1 or (self.step < step and snapshot.size > capacity)
        if self._moves:
            capacity = _capacity(snapshot)
        if self._bytes.size != capacity:
            self._bytes = np.zeros(capacity, np.uint8)
        if self._moves:
            snapshot.copy_to(self._bytes, [slice(0, snapshot.size)])
        elif self.step == step - 1:
            snapshot.copy_to(self._bytes, self._places(snapshot).values())
        self._captured = step, snapshot
        return snapshot

    def differs(self, key: str, value: Any) -> bool:
        """Return whether `value` differs from this part of the state that was uploaded last."""
        if self._uploaded is None:
            return False
        stored = Snapshot({key: plain_data.loads(self._uploaded[1].header)[key]})
        return difference(stored.header, Snapshot({key: value}).header) is not None

    def _places(self, snapshot: Snapshot) -> dict[int, slice]:
        """Return the byte range of each block that belongs to this rank and contains part of the snapshot."""
        assert self._shares is not None
        layout = steps_of(self._shares.model).layout
        places = ((block, layout.block_slice(block)) for block in self._shares.own_blocks())
        return {block: slice(4 * one.start, 4 * one.stop) for block, one in places if 4 * one.start < snapshot.size}

    def upload(self, before_moving: Callable[[], None] = lambda: None) -> None:
        """Start uploading the captured state. `before_moving` is called first if a new store must be created."""
        if self._captured is None:
            return
        step, snapshot = self._captured
        if self._moves:
            before_moving()
            self._create(step, self._bytes)
            self._moves = False
        assert self._shares is not None
        if self.step == step - 1:
            self._shares.start(self._bytes.view(np.float32), self._places(snapshot), snapshot.digest, {})
        self._captured, self._uploaded = None, self._captured

    def _create(self, step: int, data: npt.NDArray[np.uint8]) -> None:
        model = steps_of(self._model).description
        store = store_of(model.spec.name, model.model, step, data.size)
        zeros = {TENSOR: np.zeros(data.size // 4, np.float32)}
        with needing_new_servers("tracked state of more than 1 MiB"):
            self._open(store, store_spec(data.size, model.spec.ranks), initial=zeros)
        self._new = True

    def wait(self) -> None:
        """Wait until the shares of all ranks are durable. Raises FailedPrecondition if the ranks' states differ."""
        if self._shares is None or not self._shares.in_flight:
            return
        with self._deadlocks.waiting(self._shares.model, _UPLOAD, self.step or 0):
            if self._new:
                self._wait_for_first(self._shares)
            with self.explaining():
                self._shares.wait()
        if self._new and self._model.rank == 0:
            self._delete_older()
        self._new = False

    def _wait_for_first(self, shares: Shares) -> None:
        """Wait for the first upload to a new store, and check periodically that all ranks use the same store.

        Ranks whose states differ in size create different stores. Without the check, they would wait for each other
        until the timeout.
        """
        budget = budget_of(self._client, self._timeout, "storing the ranks' shared state")
        while True:
            try:
                with self.explaining():
                    return shares.wait(_LOOK_S)
            except DeadlineExceeded:
                if budget.expired:
                    raise
            own = self._store
            rivals = own is not None and any(one.first == own.first and one != own for one in self._stores())
            if rivals and (found := self._compare(0.0)) is not None:
                raise self._diverged(found)

    def _delete_older(self) -> None:
        own = self._store
        assert own is not None
        for one in companions_in(self._client.models(timeout=self._timeout), own.owner):
            earlier = one.model == own.model and one.first is not None and one.first <= (own.first or 0)
            if one.model < own.model or (earlier and one != own):
                with contextlib.suppress(NotFound):
                    self._client.delete(one.name, force=True, timeout=self._timeout)

    # --- ranks that disagree

    @contextlib.contextmanager
    def explaining(self) -> Iterator[None]:
        """If the servers report that the ranks' states differ, raise an error that names the differing tensor."""
        try:
            yield
        except FailedPrecondition as error:
            if error.condition != Condition.RANKS_DISAGREE:
                raise
            raise self._diverged(self._compare(EXPLAIN_S) or "the ranks have different digests") from None

    def _diverged(self, found: str) -> FailedPrecondition:
        step = self._latest[0]
        hint = "; ".join([_SAME, *self._deadlocks.causes])
        return FailedPrecondition(
            f"the ranks have diverged before step {step}: {found}; that state was not stored", hint
        )

    @property
    def _latest(self) -> tuple[int, Snapshot]:
        latest = self._captured or self._uploaded
        assert latest is not None
        return latest

    def _compare(self, patience_s: float) -> str | None:
        """Publish this rank's snapshot header, and compare it with the headers that other ranks have published.

        Return a description of the first difference, or None if none is found within `patience_s` seconds.
        """
        steps, rank, header = steps_of(self._model), self._model.rank, self._latest[1].header
        if len(header) > STATE_BYTES_MAX:
            return None
        steps.result(steps.put_record(DIVERGENCE, header, self._timeout))
        deadline = time.monotonic() + patience_s
        while True:
            for one in steps.get_record(steps.step, "", 0, self._timeout)[1]:
                if (one.key, one.step) == (DIVERGENCE, steps.step) and one.rank != rank:
                    record, _ = steps.get_record(steps.step, DIVERGENCE, one.rank, self._timeout)
                    if record is not None and (found := difference(header, record.value)) is not None:
                        return f"on ranks {rank} and {one.rank}, {found}"
            if time.monotonic() >= deadline:
                return None
            time.sleep(_POLL_S)
