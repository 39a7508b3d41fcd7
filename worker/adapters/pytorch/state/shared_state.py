"""Stores state that is equal on all ranks, such as an optimizer's or an average of the weights, with every step.

The state is stored as bytes (`snapshot.py`) in a companion of the model, the *store*. Each rank uploads its share in
the background. State that outgrows its store moves to a new one, whose version 0 is empty.
"""

from __future__ import annotations

import contextlib
import logging
import re
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.model.companions import Companion, store_of
from paramserver.numerics.optimizers import Replace
from paramserver.wire.records import STATE_BYTES_MAX
from paramserver.worker.adapters.pytorch.connection import once_free
from paramserver.worker.adapters.pytorch.state.snapshot import Snapshot, difference, restored
from paramserver.worker.api.client import Client
from paramserver.worker.api.model import Model, steps_of
from paramserver.worker.api.model_shares import Shares
from paramserver.worker.cluster.companions import TENSOR, companions_in, store_spec, stores_in
from paramserver.worker.errors import DeadlineExceeded, FailedPrecondition, Gone, InvalidArgument, NotFound

log = logging.getLogger("paramserver")

DIVERGENCE = "divergence"
"""The key of the record in which a rank describes its state after the ranks have disagreed."""
EXPLAIN_S = 10.0
"""How long a rank waits for such a record of another rank."""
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
    """Explain the error of a server that lacks `Replace`."""
    try:
        yield
    except (InvalidArgument, FailedPrecondition) as error:
        if not re.search(f"(needs|received) {Replace.kind}", error.cause):
            raise
        cause = f"{feature} needs servers of this release ({error.cause})"
        raise FailedPrecondition(cause, "upgrade all servers") from None


class SharedState:
    def __init__(self, client: Client, model: Model, timeout: float | None) -> None:
        self._client, self._model, self._timeout = client, model, timeout
        self._store: Companion | None = None
        self._shares: Shares | None = None
        self._bytes = np.empty(0, np.uint8)
        self._captured: tuple[int, Snapshot] | None = None
        """The step and the snapshot that wait for `upload`."""
        self._uploaded: tuple[int, Snapshot] | None = None
        self._moves = self._new = False
        """Whether the captured state needs a new store, and whether no upload to the store is complete yet."""

    def close(self) -> None:
        if self._shares is not None:
            self._shares.model.close()

    # --- resuming

    @property
    def step(self) -> int | None:
        """The step whose state was stored or uploaded last."""
        return None if self._store is None or self._shares is None else self._store.step(self._shares.version)

    def open(self) -> None:
        """Take this rank in the newest store that holds a state, if there is one."""
        for store in self._stores() if self._store is None else ():
            with contextlib.suppress(NotFound):
                self._open(store)
                if self._shares is not None and self._shares.version:
                    return
                self.close()
                self._store = self._shares = None

    def _stores(self) -> list[Companion]:
        return stores_in(self._client.models(timeout=self._timeout), steps_of(self._model).description)

    def _open(self, store: Companion, *spec: Any, **options: Any) -> None:
        options |= {"rank": self._model.rank, "timeout": self._timeout}
        opened = once_free(lambda: self._client.model(store.name, *spec, **options))
        self.close()
        self._store, self._shares = store, Shares(opened, self._timeout)

    def read(self, step: int) -> dict[str, Any]:
        """The state with which `step` begins. Raises Gone."""
        if self._store is None or self._shares is None or self._store.version(step) < 1:
            raise Gone(f"model {self._model.name!r} has no shared state of step {step}", "load a checkpoint")
        pulled = self._shares.model.pull(version=self._store.version(step), timeout=self._timeout)
        return restored(pulled.flat.view(np.uint8))

    # --- storing

    @property
    def pending(self) -> bool:
        """Whether a captured state waits for `upload`."""
        return self._captured is not None

    def capture(self, step: int, state: Mapping[str, Any]) -> Snapshot | None:
        """Copy this rank's share of the state with which `step` begins. Returns None if that step's state is already
        uploaded. Raises InvalidArgument."""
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
            capacity = (snapshot.size * 17 // 16 // _SPARE_BYTES + 2) * _SPARE_BYTES
        if self._bytes.size != capacity:
            self._bytes = np.zeros(capacity, np.uint8)
        if self._moves:
            snapshot.copy_to(self._bytes, [slice(0, snapshot.size)])
        elif self.step == step - 1:
            snapshot.copy_to(self._bytes, self._places(snapshot).values())
        self._captured = step, snapshot
        return snapshot

    def _places(self, snapshot: Snapshot) -> dict[int, slice]:
        """This rank's blocks that the snapshot uses, with their bytes."""
        assert self._shares is not None
        layout = steps_of(self._shares.model).layout
        places = ((block, layout.block_slice(block)) for block in self._shares.own_blocks())
        return {block: slice(4 * one.start, 4 * one.stop) for block, one in places if 4 * one.start < snapshot.size}

    def upload(self, before_moving: Callable[[], None] = lambda: None) -> None:
        """Begin to upload what was captured. `before_moving` is called before a new store is created."""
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
        """Wait until the upload of all ranks is durable. Raises FailedPrecondition if their state differs."""
        if self._shares is None or not self._shares.in_flight:
            return
        if self._new:
            self._wait_for_first(self._shares)
        with self.explaining():
            self._shares.wait()
        if self._new and self._model.rank == 0:
            self._delete_older()
        self._new = False

    def _wait_for_first(self, shares: Shares) -> None:
        """Ranks whose state has different sizes create different stores, and would wait for each other."""
        deadline = time.monotonic() + (self._client.timeout if self._timeout is None else self._timeout)
        while True:
            try:
                with self.explaining():
                    return shares.wait(_LOOK_S)
            except DeadlineExceeded:
                if time.monotonic() > deadline:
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
        """Replace the servers' report of different digests with an error that names the tensor."""
        try:
            yield
        except FailedPrecondition as error:
            if "the ranks disagree" not in error.cause:
                raise
            raise self._diverged(self._compare(EXPLAIN_S) or "the ranks have different digests") from None

    def _diverged(self, found: str) -> FailedPrecondition:
        step = self._latest[0]
        return FailedPrecondition(
            f"the ranks have diverged before step {step}: {found}; that state was not stored", _SAME
        )

    @property
    def _latest(self) -> tuple[int, Snapshot]:
        latest = self._captured or self._uploaded
        assert latest is not None
        return latest

    def _compare(self, patience_s: float) -> str | None:
        """Publish this rank's header, and find a difference from that of another rank."""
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
