"""Exchanges one fragment of a DiLoCo run with the servers.

A fragment is a set of tensors that are exchanged together. The servers store each fragment as one model. In each round,
the worker contributes its pseudo-gradient (the starting weights minus the current weights), and receives new weights.
The replica is the worker's local copy of the network. `shared_fragment.py` extends this module for a process group.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

import numpy as np

from paramserver import errors
from paramserver.model.spec import ModelSpec, NonFinite
from paramserver.worker.adapters.local_steps.replica import TensorAccess
from paramserver.worker.api.model.model import Model, components
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.types.tensors import Array, Contributed

EXCHANGE_S_MAX = 86_400.0
"""The longest that an exchange may take. After that the local step raises DeadlineExceeded."""

Keep = Literal["unsent", "all"] | float
"""Which local changes to keep when new weights are applied. "unsent" keeps the changes made since the contribution was
sent, and "all" keeps every change. A number blends the weights: 0.25 gives 25% local and 75% new weights.
"""


class Fragment:
    def __init__(
        self,
        replica: TensorAccess,
        model: Model | None,
        parameters: Mapping[str, str],
        buffers: Mapping[str, str],
    ) -> None:
        """`parameters` and `buffers` map tensor names on the servers to names in the replica."""
        self._replica, self._model = replica, model
        self.parameters, self.buffers = parameters, buffers
        self.round = 0
        """The round of the weights that the local steps started from."""
        self.steps = 0
        """The number of local steps whose changes have not yet been included in a round."""
        self.sent_steps = 0
        """The number of local steps that the exchange in flight covers, or 0 if no exchange is in flight."""
        self.age = 0
        """The number of local steps since the last exchange began."""
        self.overdue = False
        """Whether the exchange took so long that training continued without its result."""
        self._base: Mapping[str, Array] = {}
        self._sent: dict[str, Array] = {}
        self._future: Future[Contributed] | None = None
        self._received: Mapping[str, Array] = {}
        self._rejected: errors.NonFinite | None = None

    @property
    def model(self) -> Model:
        assert self._model is not None, "only the first process of a group has the model"
        return self._model

    @property
    def _spec(self) -> ModelSpec:
        return self.model.spec

    # --- receiving

    def fetch(self, timeout: float | None) -> None:
        """Join if necessary, and receive the newest weights for `apply`."""
        model = self.model
        weights = model.join(timeout=timeout) if model.rank is None else components(model).rounds.pull_newest(timeout)
        self.round, self._received = weights.version, weights

    def apply(self, keep: Keep = 0.0) -> None:
        """Set the replica to the received weights. Later local steps start from these weights."""
        received, self._received = self._received, {}
        for stored, name in self.parameters.items():
            values = received[stored]
            # Round the new weights to the replica's dtype. The next pseudo-gradient is computed from these weights. If
            # they were left unrounded, it would contain the rounding error.
            self._replica.round_to_dtype(name, values)
            if keep:
                values = values - self._kept(stored, values, self._replica.read(name), keep)
            self._replica.write(name, values)
        for stored, name in self.buffers.items():
            self._replica.write(name, received[stored])
        self._base, self._sent = received, {}

    def _kept(self, stored: str, new: Array, local: Array, keep: Keep) -> Array:
        if keep == "all":
            return self._base[stored] - local
        if keep == "unsent":
            return self._base[stored] - local - self._sent[stored]
        return np.float32(keep) * (new - local)

    # --- sending

    def send(self, weight: int | None) -> None:
        """Start contributing the changes from the local steps. Raises NormTooLarge."""
        moved: dict[str, Array] = {}
        for stored, name in self.parameters.items():
            local = self._replica.read(name)
            with np.errstate(all="ignore"):
                moved[stored] = np.subtract(self._base[stored], local, out=self._room_for(stored, local))
        buffers = {stored: self._replica.read(name) for stored, name in self.buffers.items()}
        for stored, values in buffers.items():
            # A buffer such as a mask may validly hold infinities, so an infinity alone is not an error. But if a value
            # was finite before the local steps and is infinite now, it has overflowed. Mark such a value as NaN.
            if values.dtype.kind == "f":
                values[np.isinf(values) & np.isfinite(self._base[stored])] = np.nan
            elif stored.endswith("num_batches_tracked"):
                np.minimum(values, 1 << 24, out=values)
        self._sent, self._rejected = moved, None
        self._contribute(moved, buffers, self.steps if weight is None else weight)
        self.sent_steps, self.age, self.overdue = self.steps, 0, False

    def _room_for(self, stored: str, local: Array) -> Array:
        """Return the array into which a tensor's pseudo-gradient is written."""
        return local

    def _contribute(self, moved: dict[str, Array], buffers: Mapping[str, Any], weight: int) -> None:
        try:
            self._future = self.model.contribute(moved, weight=weight, timeout=EXCHANGE_S_MAX, buffers=buffers)
        except errors.NonFinite as error:
            self._rejected = error
            self._future = components(self.model).rounds.sit_out(EXCHANGE_S_MAX)

    def outcome(self, seconds: float) -> dict[str, Any]:
        """Wait up to `seconds` for the exchange in flight.

        If it has finished, the result has the keys `round`, `counted` and `excluded`, and the weights are ready for
        `apply`. Otherwise, the key `why` gives the reason for the delay.
        """
        found = self._await(seconds)
        if "why" not in found:
            self.round, self.steps, self.sent_steps = found["round"], self.steps - self.sent_steps, 0
        return found

    def _await(self, seconds: float) -> dict[str, Any]:
        future = self._future
        assert future is not None
        if not seconds and not future.done():
            return {"why": ""}
        try:
            done = future.result(timeout=seconds or None)
        except errors.DeadlineExceeded as error:
            if future.done():
                raise
            return {"why": str(error)}
        self._received = done.weights
        return {"round": done.round, "counted": done.counted, "excluded": done.excluded}

    def raise_if_rejected(self) -> None:
        """Raise NonFinite if the contribution was not finite, unless the model's policy is to skip it."""
        if self._spec.non_finite is not NonFinite.SKIP and (error := self._rejected) is not None:
            raise errors.NonFinite(
                f"this worker was excluded from round {error.step} of {self._spec.name!r}, because "
                f"{error.tensor!r} is not finite after its local steps",
                "call diloco.reset() to continue from the run's weights; non_finite=NonFinite.SKIP does that "
                "automatically",
                tensor=error.tensor,
                step=error.step,
            )

    def live_waits(self) -> int:
        """Return a number that rises while the round waits for a live worker."""
        return components(self.model).rounds.live_waits

    def is_deserted(self) -> bool:
        """Return whether the current round cannot begin because too few workers are left."""
        return components(self.model).rounds.lacks_members()
