"""Lets `track()` accept objects that are too large for a record, such as an average of the weights.

A record is the state that one rank stores for one step, and it is limited to 1 MiB. A larger object is split into a
small part and a large part. The large part must be equal on all ranks. It is stored once, in the shared state
(`shared_state.py`), and each record holds the string `MARK` in its place.

Each rank uploads some blocks of the shared state, but only after its own record is durable. If the shared state of a
step is complete, all ranks therefore have a record for that step. If the shared state is incomplete, a restart resumes
from the previous record.

Nothing is shared for step 0, when the objects need not be equal yet. A restarted script creates them again. It does so
after the optimizer has loaded the newest weights, so their copies must go back with the module if step 0 is repeated.
"""

from __future__ import annotations

import copy
import logging
import sys
from collections.abc import Mapping
from typing import Any

import torch

from paramserver.common.checksum import digest
from paramserver.errors import InvalidArgument
from paramserver.model.spec import Mode
from paramserver.wire.records import STATE_BYTES_MAX, Record
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.optimizer.state.continuation import FIRST_STEP
from paramserver.worker.adapters.pytorch.optimizer.state.followers import SecondaryOptimizer
from paramserver.worker.adapters.pytorch.optimizer.state.optimizer_state import OptimizerState, is_loader
from paramserver.worker.adapters.pytorch.optimizer.state.shared_state import SharedState
from paramserver.worker.adapters.pytorch.optimizer.state.tracking import Tracker
from paramserver.worker.adapters.pytorch.resume.snapshot import Snapshot, array_bytes, digests_of, placed
from paramserver.worker.api.model.model import Model
from paramserver.worker.tracking import ObjectState, State, leaves, tensors_in

log = logging.getLogger("paramserver")

MARK = "paramserver.shared"
OBJECTS = "tracked"
"""The key of the large objects in the shared state."""
ROOM_BYTES = STATE_BYTES_MAX - (8 << 10)
"""The maximum total size of the tracked arrays in a record. This leaves 8 KiB, which is the least that the state of the
random number generators needs.
"""
REST_BYTES = 64 << 10
"""The maximum total size of the arrays that a large object keeps in the record."""


class SharingTracker(Tracker):
    """A tracker that moves the large part of each large object from the record into the shared state."""

    def __init__(
        self, shared: SharedState, model: Model, weights: Any, groups: Any, objects: Mapping[str, Any], *more: Any
    ) -> None:
        """Track the objects, using `shared` for the large ones. `Tracker` documents the other arguments."""
        self._shared = shared
        self._room = ROOM_BYTES
        self._large: dict[str, Any] = {}
        """The large part of each large object, by name. It is filled only while a record is being captured."""
        self._stored_objects: Mapping[str, Any] = {}
        """The large part of each large object in the record that is being restored."""
        self._within: tuple[int, Mapping[str, Any]] | None = None
        """The large parts that were stored in the middle of the resumed iteration, and their step."""
        self._copies: list[tuple[torch.Tensor, torch.Tensor]] = []
        """If step 0 is repeated, each tensor of a large object that is a copy of one of the module, and that one."""
        self.leaving = False
        """Whether the script is exiting with an error. The other ranks may then never upload their blocks."""
        self._handled = sys.exception()
        self._fixed = model.spec.mode is Mode.FIXED
        # Data loaders and other sources of batches differ between ranks, so they cannot be shared.
        plain = (name for name in sorted(objects) if not is_loader(objects[name]))
        self._plain = {name: one for name in plain if not (one := ObjectState(name, objects[name])).is_source}
        for name in self._plain:
            plain_data.dumps(self._get_state(name), f"the state of {name}", STATE_BYTES_MAX)
        Snapshot({OBJECTS: self._large})  # This raises now if the state cannot be stored.
        self._large = {}
        super().__init__(model, weights, groups, {k: v for k, v in objects.items() if k not in self._plain}, *more)
        for name in self._plain:
            self.state.objects[name] = _Shared(self, name, objects[name])
        self.state.objects = dict(sorted(self.state.objects.items()))

    def _get_state(self, name: str) -> Any:
        """Return the object's state. If it does not fit into the record, replace its large part with `MARK`."""
        state = self._plain[name].get().values
        size = array_bytes(state)
        if size <= self._room:
            self._room -= size
            return state
        if not self._fixed:
            raise InvalidArgument(
                f"the state of {name} takes {size} bytes, and the limit is {STATE_BYTES_MAX} in elastic and "
                "asynchronous training",
                "use a fixed number of ranks, which share larger state, or keep it in a buffer of the module",
            )
        rest, self._large[name] = _split(state)
        return rest

    def _set_state(self, name: str, state: Any) -> None:
        if name in self._stored_objects:
            self._set_large(name, state, self._stored_objects[name])
        # No large parts are stored for step 0, although the record of that step may contain `MARK`. Do not restore an
        # object with such a `MARK`, because the script has just created the object's initial state.
        elif not _has_mark(state):
            self._plain[name].set(State(state))

    def _set_large(self, name: str, state: Any, large: Any) -> None:
        """Load `state` and `large` into the object. `large` is copied, because the object may modify its tensors."""
        tracked = self._plain[name]
        tracked.set(State(_merged(state, placed(large, tracked.get().values, self.state.devices()[0]))))

    def set_objects(self, objects: Mapping[str, Any]) -> None:
        """Restore the large parts of these objects, and leave the rest of their state unchanged."""
        for name, large in objects.items():
            self._set_large(name, _split(self._plain[name].get().values)[0], large)

    def close(self) -> None:
        super().close()
        self.leaving |= sys.exception() is not self._handled

    # --- resuming

    def _newest(self) -> tuple[Record | None, Record | None]:
        record, own = super()._newest()
        if record is not None and _needs_store(record):
            self._shared.open()
            if (stored := self._shared.step) is None or stored < record.step:
                record = own = self._get(record.step - 1, record.rank)
        if record is not None and _needs_store(record) and record.step >= self.model.step - 1:
            self._stored_objects = self._read_objects(record.step)
            if FIRST_STEP in plain_data.loads(record.value):
                self._within = record.step, self._stored_objects
        elif record is not None and (record.step, self.model.step) == (0, 1):
            self._copies = self._find_copies(self.model, self.state)
        return record, own

    def _complete_objects(self) -> dict[str, Any]:
        """Return both parts of each large object, by name."""
        return {name: self._plain[name].get().values for name in self.large_objects()}

    def _find_copies(self, model: Model, state: OptimizerState) -> list[tuple[torch.Tensor, torch.Tensor]]:
        if not (found := list(tensors_in(self._complete_objects()).values())):
            return []
        own = [state.weights.tensor(one.name).detach() for one in model.spec.tensors]
        originals = {(known, one.shape): one for known, one in zip(digests_of(own), own, strict=True)}
        keys = ((known, one.shape) for known, one in zip(digests_of(found), found, strict=True))
        return [(one, originals[key]) for one, key in zip(found, keys, strict=True) if key in originals]

    def _update_copies(self) -> None:
        while self._copies:
            duplicate, original = self._copies.pop()
            duplicate.detach().copy_(original)

    def start(self, state: dict[str, Any] | None) -> None:
        self._update_copies()
        super().start(state)

    def add(self, follower: SecondaryOptimizer) -> None:
        if self.resumes and not self.model.step and not self._stored_objects:
            self._copies = self._find_copies(follower.model, follower.state)
        super().add(follower)
        self._update_copies()

    def _read_objects(self, step: int) -> Mapping[str, Any]:
        objects: Mapping[str, Any] = self._shared.read(step)[OBJECTS]
        return objects

    # --- storing

    def large_objects(self) -> dict[str, Any]:
        """Return the current large part of each large object, by name."""
        self._room, self._large = ROOM_BYTES, {}
        for name in self._plain:
            self._get_state(name)
        large, self._large = self._large, {}
        return large

    def _capture(self, **options: Any) -> bytes:
        if self._within is not None and self._within[0] == self.model.step:
            # The repeated steps have changed the objects again, but the objects must equal those of the other ranks.
            self.set_objects(self._within[1])
            self._within = None
        if not self.model.step and (large := self._complete_objects()):
            options["initial objects"] = self._check_initial(digests_of(list(tensors_in(large).values())))
        self._room, self._large = ROOM_BYTES, {}
        record = super()._capture(**options)
        large, self._large = self._large, {}
        self._capture_shared(large)
        return record

    def _check_initial(self, digests: list[str]) -> str:
        own, resumed = digest(["".join(digests).encode()]).hex(), self._resumed or {}
        if FIRST_STEP not in resumed and resumed.get("initial objects", own) != own:
            log.warning(
                "model %r repeats step 0, but the script has created other large tracked objects than before the "
                "restart, so the result is not bit-identical; seed them, or copy the module with copy.deepcopy()",
                self.model.name,
            )
        return own

    def _capture_shared(self, large: Mapping[str, Any]) -> None:
        # Upload nothing for step 0, because a restarted script creates the initial state itself.
        if large and self.model.step:
            self._shared.capture(self.model.step, {OBJECTS: large})

    def _put(self, value: bytes) -> None:
        super()._put(value)
        if self._shared.pending:
            super().wait()
            self._upload()

    def _upload(self) -> None:
        self._shared.upload()

    def wait(self) -> None:
        super().wait()
        if not self.leaving:
            self._wait_for_shared()

    def _wait_for_shared(self) -> None:
        if self._current.record_sent:
            self._upload()  # Retry the upload in case `_put` failed.
        self._shared.wait()

    def _reset(self) -> None:
        super()._reset()
        self._stored_objects = {}


class _Shared(ObjectState):
    """An object whose large part is in the shared state."""

    def __init__(self, tracker: SharingTracker, name: str, target: Any) -> None:
        super().__init__(name, target)
        self._tracker = tracker

    def get(self) -> State:
        return State(self._tracker._get_state(self.name))

    def set(self, state: State) -> None:
        self._tracker._set_state(self.name, state.values)


def _has_mark(state: Any) -> bool:
    return any(isinstance(one, str) and one == MARK for one in leaves(state).values())


def _needs_store(record: Record) -> bool:
    if not record.step or MARK.encode() not in record.value:
        return False
    return _has_mark(plain_data.loads(record.value).get("objects"))


def _split(state: Any) -> tuple[Any, Any]:
    """Split a state into a small part for the record and a large part for the shared state.

    The large part is the innermost item that holds nearly all of the array bytes. The small part has `MARK` in its
    place. Only the large part must be equal on all ranks. This matters for a trainer: its callbacks may be large, while
    its position in the data differs between ranks.

    For example, `{"position": 3, "ema": tensor}` becomes `{"position": 3, "ema": MARK}` and `{"ema": tensor}`.
    """
    sizes = {key: array_bytes(item) for key, item in state.items()} if isinstance(state, Mapping) else {}
    key = max(sizes, key=sizes.__getitem__, default=None)
    if not sizes or sum(sizes.values()) - sizes[key] > REST_BYTES:
        return MARK, state
    rest, large = _split(state[key])
    return _with(state, key, rest), {key: large}


def _merged(rest: Any, large: Any) -> Any:
    """Combine the two parts that `_split` returned."""
    if not isinstance(rest, Mapping) or not isinstance(large, Mapping):
        return large
    for key, item in large.items():
        rest = _with(rest, key, _merged(rest.get(key), item))
    return rest


def _with(state: Mapping[Any, Any], key: Any, value: Any) -> dict[Any, Any]:
    changed = copy.copy(state) if isinstance(state, dict) else dict(state)
    changed[key] = value
    return changed
