"""Implements Lightning's collective operations with `Model.gather`, so that one rank can restart without the others.

Each call has a key that identifies its position in the script. The servers store the result under that key, so a
restarted rank that repeats the call receives the stored result.

Each result belongs to a step of a model, and the servers keep the result only while a restart could repeat that step.
That is long enough for calls inside the training loop, so they store their results with the model that is being
trained. Calls outside the loop are repeated after every restart, so their results must last longer. They use an
auxiliary model, `NAME.lightning`, which never advances to a new step and therefore keeps all its results.
"""

from __future__ import annotations

import contextlib
import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from lightning.fabric.utilities.apply_func import apply_to_collection

from paramserver.errors import FailedPrecondition
from paramserver.numerics.optimizers import sgd
from paramserver.worker.adapters.pytorch.common.connection import OptimizerClient, once_free
from paramserver.worker.adapters.pytorch.optimizer.settings import RESTART_TIMEOUT_S
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model

log = logging.getLogger("paramserver")

SUFFIX = ".lightning"
_ON_DEVICE = "paramserver.on_device"

_calls: Counter[tuple[str, str]] = Counter()
"""Counts the calls outside the training loop by (model name, position). All Trainers of a process share the counts."""


class Collectives:
    def __init__(
        self, name: str, servers: str | Sequence[str] | Client | None, rank: int, ranks: int, timeout: float | None
    ) -> None:
        self._name, self._servers, self._rank, self._ranks, self._timeout = name, servers, rank, ranks, timeout
        self._model: Model | None = None
        self._step_calls: Counter[str] = Counter()

    @contextlib.contextmanager
    def connected(self) -> Iterator[Client]:
        """Connect to the servers, and hold this worker's rank in the auxiliary model until the context exits.

        Outside this context, each call opens and closes its own connection.
        """
        with contextlib.closing(OptimizerClient(self._servers, self._timeout, RESTART_TIMEOUT_S)) as connection:
            with once_free(lambda: self._open(connection.client)) as self._model:
                try:
                    yield connection.client
                finally:
                    self._model = None

    def _open(self, client: Client) -> Model:
        return client.model(
            self._name + SUFFIX,
            {"unused": (1,)},
            optimizer=sgd(1.0),
            initial={"unused": np.zeros(1, np.float32)} if self._rank == 0 else None,
            rank=self._rank,
            ranks=self._ranks,
            timeout=self._timeout,
        )

    def begin_step(self) -> None:
        self._step_calls.clear()

    def within_step(self, model: Model, place: str, value: Any) -> list[Any]:
        """Gather a value from all ranks, for a call inside the training loop."""
        self._step_calls[place] += 1
        return self._gather(model, f"{place}/{self._step_calls[place]}", value)

    def outside_steps(self, place: str, value: Any) -> list[Any]:
        """Gather a value from all ranks, for a call outside the training loop."""
        _calls[self._name, place] += 1
        with self.connected() if self._model is None else contextlib.nullcontext():
            assert self._model is not None
            return self._gather(self._model, f"{place}/{_calls[self._name, place]}", value)

    def _gather(self, model: Model, key: str, value: Any) -> list[Any]:
        values = model.gather(value, step=model.step, key=key, timeout=self._timeout)
        if len(values) != self._ranks:
            raise FailedPrecondition(
                f"only the ranks {values.ranks} of model {model.name!r} made the collective call {key!r}",
                "make the same collective calls on every rank",
            )
        return list(values)

    def check_repeated(self, own: Any, stored: Any, *, strict: bool) -> None:
        """Warn if this rank's value differs from the value that the servers stored for the same call earlier.

        If `strict` is true, raise FailedPrecondition instead.
        """
        own = apply_to_collection(own, torch.Tensor, lambda tensor: tensor.detach().cpu())
        if _similar(own, stored):
            return
        cause = f"a collective call of {self._name!r} repeats a call of an earlier run and uses the stored value "
        cause += f"{stored!r:.200} instead of {own!r:.200}"
        if strict:
            raise FailedPrecondition(cause, "to evaluate other data or code, use a strategy with a new name")
        log.warning("%s", cause)


def with_devices(value: Any) -> Any:
    """Prepare a value for a broadcast by recording which of its tensors are on an accelerator.

    The value is returned unchanged if all its tensors are on the CPU.
    """
    marks: list[bool] = []
    apply_to_collection(value, torch.Tensor, lambda tensor: marks.append(not tensor.is_cpu))
    return {_ON_DEVICE: marks, "value": value} if any(marks) else value


def on_device(received: Any, device: torch.device) -> Any:
    """Reverse `with_devices`. Tensors that the sender had on an accelerator are moved to `device`."""
    if not (isinstance(received, dict) and _ON_DEVICE in received):
        return received
    marks = iter(received[_ON_DEVICE])
    return apply_to_collection(received["value"], torch.Tensor, lambda one: one.to(device) if next(marks) else one)


def _similar(own: Any, stored: Any) -> bool:
    if not (isinstance(own, torch.Tensor) and isinstance(stored, torch.Tensor)):
        try:
            return repr(own) == repr(stored) or bool(own == stored)
        except ValueError, RuntimeError:  # containers of arrays have no single truth value
            return False
    if own.shape != stored.shape or own.dtype != stored.dtype:
        return False
    return torch.allclose(own, stored, rtol=1e-3 * own.is_floating_point(), atol=1e-6, equal_nan=True)
