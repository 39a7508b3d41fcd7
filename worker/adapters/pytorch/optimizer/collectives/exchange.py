"""Exchanges the tensors of a collective call through the servers.

Each call consists of one or more gathers. In a gather, every rank stores one value under the same key and then reads
the values of all ranks. A complete gather never changes (S18 gathers-are-final). Tensors that are too large for one
gather are split into pieces.

Each rank sends a description of its call together with its tensors. A rank uses the result only if all ranks called the
same operation. If a restarted rank finds a value that it stored before the restart, the rank also checks that this
value came from the same lines of the script as the current call.

A launch is one execution of `paramserver launch`. Each launch creates a small model on the servers, which stores the
gathers of calls outside the training loop.
"""

from __future__ import annotations

import contextlib
import hashlib
import linecache
import os
import sys
import threading
from dataclasses import replace
from types import FrameType
from typing import Any

import numpy as np
import torch

from paramserver.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    InvalidArgument,
    ParameterServerError,
)
from paramserver.numerics.optimizers import sgd
from paramserver.wire.records import GATHER_BYTES_MAX, STATE_BYTES_MAX
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.common.connection import once_free
from paramserver.worker.adapters.pytorch.optimizer.collectives import unsupported
from paramserver.worker.adapters.pytorch.optimizer.collectives.places import Ambiguous, Place, Places
from paramserver.worker.adapters.pytorch.optimizer.deadlocks import gather_once
from paramserver.worker.adapters.pytorch.optimizer.settings import RESTART_TIMEOUT_S
from paramserver.worker.adapters.pytorch.optimizer.state.gathers import remembered
from paramserver.worker.api.client.client import Client, connect
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.api.model.steps import ModelSteps
from paramserver.worker.environment import SESSION

BYTES_MAX = 1 << 20
"""The maximum total size of one rank's tensors in one call."""
PREFIX = "torch.distributed."
_HEADER_BYTES = 1024
_RANKS_WITH_FULL_PIECES = 64
"""With more ranks than this, the pieces get smaller, because the servers limit the total size of a gather."""
_DESCRIPTION_MAX = 300
_AMBIGUOUS = "ambiguous"
"""The key of a record that stores the error of an ambiguous call, so that a restarted rank raises the same error.

A call is ambiguous if a restarted rank could mistake it for another call.
"""
_LOOP = "no call, because its training loop began"
_SAME_CALLS = "make the same calls in the same order on every rank, also after a restart"
_LIBRARIES = {
    "torch.nn.parallel.distributed": "DistributedDataParallel",
    "torch.distributed.fsdp": "FSDP",
    "torch.nn.modules._functions": "SyncBatchNorm",
}


def check_size(operation: str, tensors: list[torch.Tensor]) -> None:
    """Raise InvalidArgument if the tensors are too large for one call."""
    if (size := sum(one.numel() * one.element_size() for one in tensors)) > BYTES_MAX:
        # `_call_site` raises if the caller is an unsupported library such as DDP. That error is more useful than the
        # size error.
        _call_site()
        raise InvalidArgument(
            f'{operation} of {size} bytes exceeds the limit of {BYTES_MAX} bytes of the "paramserver" backend',
            "reduce the value on each rank first, or use a file; DistributedOptimizer already synchronizes the weights",
        )


def _call_site() -> dict[str, str]:
    """Return two digests that identify the current call stack.

    The "site" digest covers the function names and line numbers. The "code" digest covers the source text of those
    lines, so it stays the same when other lines of the script are edited.

    Raises:
        FailedPrecondition: The stack contains a library that needs another backend, such as DDP.
    """
    lines, texts = [], []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        for prefix, library in _LIBRARIES.items():
            if module.startswith(prefix):
                raise unsupported(library)
        lines.append((frame.f_code.co_name, frame.f_lineno))
        if not module.startswith(("torch.", "paramserver.")):  # Library upgrades must not change the digest.
            texts.append(linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0).strip())
        frame = frame.f_back
    return {"site": _digest(ascii(lines).encode()), "code": _digest(ascii(texts).encode())}


class CollectiveExchange:
    """Makes the collective calls of one rank in one launch.

    It connects to the servers on first use, and reconnects if it is used after `close`.
    """

    def __init__(self, launch: str, rank: int, ranks: int) -> None:
        self.timeout = RESTART_TIMEOUT_S
        self._launch, self._rank, self._ranks = launch, rank, ranks
        self._places = Places()
        self._lock = threading.RLock()
        self._closing = contextlib.ExitStack()
        self._piece = GATHER_BYTES_MAX * _RANKS_WITH_FULL_PIECES // max(ranks, _RANKS_WITH_FULL_PIECES) - _HEADER_BYTES
        self._client: Client | None = None
        self._models: dict[str, Model] = {}

    def close(self) -> None:
        with self._lock:
            self._client, self._models = None, {}
            self._closing.close()

    def observe(self, event: str, steps: ModelSteps, number: int) -> None:
        """Handle an event of the training loop. `api/model/loop.py` lists the events."""
        spec = steps.description.spec
        if event == "push":
            self._places.observe(event, steps, number)
        elif spec.ranks == self._ranks:
            if self._places.in_set_up:
                # The training loop has begun, so this rank makes no more set-up calls. Store a placeholder under the
                # key that the next set-up call would have. If a restarted rank makes an extra set-up call, it finds the
                # placeholder and fails instead of waiting.
                with contextlib.suppress(Ambiguous):
                    self._gather(self._places.next(""), 0, self._entry({"site": ""}, _LOOP, b""), "the first step")
            if event == "end" and steps.step == number and not spec.mode.asynchronous:
                # A restarted rank may have skipped a call of the last step, and other ranks may still be waiting in
                # that call for the restarted rank. This final gather ends their wait.
                gather_once(steps, None, number, "dist/end", self.timeout)
            self._places.observe(event, steps, number)

    def all_gather(
        self, operation: str, tensors: list[torch.Tensor], timeout: float | None = None
    ) -> list[list[torch.Tensor]]:
        """Return the tensors of every rank, on the CPU.

        `operation` describes the call, and must be the same on all ranks. `timeout` replaces the default timeout.

        Raises:
            InvalidArgument: The tensors are too large or not dense.
            FailedPrecondition: The ranks made different calls, or a restart could confuse this call with another.
            DeadlineExceeded: A rank did not make the call. The error names that rank.
        """
        check_size(operation, tensors)
        site, operation = _call_site(), operation[:_DESCRIPTION_MAX]
        data = plain_data.dumps(tensors, f"the input of {operation}", 2 * BYTES_MAX)
        with self._lock:
            place, own = self._next(operation, site["site"]), self._entry(site, operation, data)
            entries = self._gather(place, 0, own, operation, timeout)
            if self._is_outdated(own, entries):
                place = replace(place, key=f"{place.key}/{_digest(self._launch.encode())[:8]}")
                entries = self._gather(place, 0, own, operation, timeout)
            self._check(place, site["site"], operation, entries)
            pieces = [[entry["data"] for entry in entries]]
            for start in range(self._piece, max(entry["size"] for entry in entries), self._piece):
                if len(pieces) == 1 and entries[self._rank]["digest"] != own["digest"]:
                    # This rank stored the first piece of a different value before it restarted. Pieces of the two
                    # values must not be mixed.
                    data = b""
                pieces.append(self._gather(place, start, data[start : start + self._piece], operation, timeout))
        found = [b"".join(own) for own in zip(*pieces, strict=True)]
        for rank, entry in enumerate(entries):
            if len(found[rank]) != entry["size"]:
                raise FailedPrecondition(
                    f"rank {rank} was restarted during {operation}, {place.description}, and its input changed",
                    f"make the value reproducible, or keep it below {self._piece} bytes",
                )
        return [plain_data.loads(one) for one in found]

    def _is_outdated(self, own: dict[str, Any], entries: list[dict[str, Any]]) -> bool:
        """Return whether the entries were stored by an earlier launch, for a call that has since been edited."""
        if all(entry["launch"] == self._launch for entry in entries):
            return False
        edited = own["operation"] != "barrier" and entries[self._rank]["code"] != own["code"]
        return edited or any(entry["operation"] != own["operation"] for entry in entries)

    def _entry(self, site: dict[str, str], operation: str, data: bytes) -> dict[str, Any]:
        call = {"launch": self._launch, **site, "operation": operation}
        return call | {"size": len(data), "digest": _digest(data), "data": data[: self._piece]}

    def _next(self, operation: str, site: str) -> Place:
        try:
            return self._places.next(site)
        except Ambiguous as error:
            cause = f"a restarted rank could not tell {operation} from other calls: {error}"
        steps = steps_of(self._model(None))
        steps.result(steps.put_record(_AMBIGUOUS, plain_data.dumps(cause, _AMBIGUOUS, STATE_BYTES_MAX), self.timeout))
        raise FailedPrecondition(cause)

    def _check(self, place: Place, site: str, operation: str, entries: list[dict[str, Any]]) -> None:
        own = entries[self._rank]
        if own["operation"] != operation or (own["launch"] == self._launch and own["site"] != site):
            raise FailedPrecondition(
                f"rank {self._rank} makes {operation} as {place.description}, but before its restart it made "
                f"{own['operation']}{' from another line' * (own['operation'] == operation)}",
                _SAME_CALLS,
            )
        for rank, entry in enumerate(entries):
            if entry["operation"] != operation:
                raise FailedPrecondition(
                    f"rank {self._rank} makes {operation} as {place.description}, but rank {rank} made "
                    f"{entry['operation']}",
                    _SAME_CALLS,
                )

    def _gather(self, place: Place, start: int, value: Any, operation: str, timeout: float | None = None) -> list[Any]:
        steps, key = place.steps or steps_of(self._model(place.model)), f"{place.key}/{start}"
        try:
            values = remembered(steps, key, lambda: gather_once(steps, value, place.step, key, timeout or self.timeout))
        except DeadlineExceeded as error:
            raise DeadlineExceeded(f"{operation}, {place.description}: {error.cause}", _SAME_CALLS) from None
        if absent := sorted(set(range(self._ranks)) - set(values.ranks)):
            raise FailedPrecondition(
                f"the ranks {absent} left the run or were restarted past {operation}, {place.description}",
                "call optimizer.track() before the loop, so that a restarted rank repeats the end of its last step; "
                "if you have edited this call since the last launch, resume once with the old code",
            )
        return list(values)

    # --- the models that store the calls made outside a step

    def _model(self, name: str | None) -> Model:
        """Return the model with this name, opening it on first use. None selects the model of the launch."""
        name = name or PREFIX + self._launch
        if name not in self._models:
            # This client needs its own session file, because the script's client has locked the launcher's file.
            if self._client is None:
                session = os.environ.get(SESSION)
                self._client = self._closing.enter_context(connect(session_file=session and f"{session}.collectives"))
            client, zeros = self._client, {"unused": np.zeros(1, np.float32)}
            options: dict[str, Any] = {"rank": self._rank, "ranks": self._ranks, "timeout": self.timeout}
            model = once_free(
                lambda: client.model(name, {"unused": (1,)}, optimizer=sgd(1.0), initial=zeros, **options)
            )
            self._closing.enter_context(model)
            if name == PREFIX + self._launch:
                self._check_not_ambiguous(steps_of(model))
                if self._rank == 0:
                    self._delete_earlier_launches(client, name)
            self._models[name] = model
        return self._models[name]

    def _check_not_ambiguous(self, steps: ModelSteps) -> None:
        index = [one for one in steps.get_record(0, "", 0, self.timeout)[1] if one.key == _AMBIGUOUS]
        if index and (record := steps.get_record(0, _AMBIGUOUS, index[0].rank, self.timeout)[0]) is not None:
            raise FailedPrecondition(plain_data.loads(record.value))

    def _delete_earlier_launches(self, client: Client, name: str) -> None:
        """Delete the models that earlier launches of the same command left behind.

        The launch IDs of one command differ only after the last dot. The servers do not delete a model that is in use.
        """
        command, dot, _ = self._launch.rpartition(".")
        with contextlib.suppress(ParameterServerError):
            for other in client.models() if dot else ():
                if other.name.startswith(f"{PREFIX}{command}.") and other.name != name and not other.ranks_held:
                    client.delete(other.name)


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=8).hexdigest()
