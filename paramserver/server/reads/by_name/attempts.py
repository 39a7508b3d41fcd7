"""Decides whether, when and for how long the server repeats a read."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable
from typing import TypeVar

from paramserver.common.errors import Reason, Refusal

PATIENCE_S = 10.0
"""How long the server repeats a read. That outlasts an election. The caller should then try another server."""
SILENCE_S = 1.0
"""How long a replica may be silent before the next one is asked."""
PAUSE_S_MIN = 0.002
PAUSE_S_MAX = 0.25
FOR_THE_CALLER = frozenset({Reason.BUSY, Reason.CLOSED, Reason.INVALID, Reason.TOO_LARGE})
"""The errors that end a read at once. Repeating it after BUSY would multiply an overload."""

Result = TypeVar("Result")


class Attempts:
    """The attempts of one read. `time_left_s` is the caller's deadline, and `patience` stretches the timeouts.

    Attributes:
        deadline_s: When the read fails. That is before the caller's deadline, so that the caller learns the cause.
        silence_s: How long each replica may be silent. A short deadline still leaves time for another replica.
        named_since_s: The model must have had its name at some time after this.
        confirmed: False if the latest attempt has succeeded without a confirmation, which needs `ALLOW_STALE`.
    """

    def __init__(self, arrived_s: float, bounded_ms: int, time_left_s: float | None, patience: float) -> None:
        limit_s = PATIENCE_S * patience
        self._limit_s = limit_s if time_left_s is None else min(limit_s, 0.9 * time_left_s)
        self._pause_s = PAUSE_S_MIN
        self._bounded_ms = bounded_ms
        self._cause: Refusal | None = None
        self.arrived_s = arrived_s
        self.deadline_s = arrived_s + self._limit_s
        self.silence_s = min(SILENCE_S * patience, self._limit_s / 3)
        self.named_since_s = arrived_s - bounded_ms / 1000
        self.confirmed = True

    async def result_of(self, attempt: Awaitable[Result]) -> Result | None:
        """Return the result, or None if another attempt may succeed. Raises `Refusal` otherwise."""
        try:
            return await attempt
        except Refusal as refusal:
            if refusal.reason in FOR_THE_CALLER:
                raise
            self._cause = refusal.with_traceback(None)
            if refusal.reason in (Reason.NOT_FOUND, Reason.STALE_EPOCH):
                self.forget_name()
            return None

    def forget_name(self) -> None:
        """Note that the model was replaced or deleted. Only a new confirmation finds its successor."""
        self.named_since_s = asyncio.get_running_loop().time()

    async def pause(self) -> None:
        await asyncio.sleep(self._pause_s)
        self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX)

    def age_ms(self, named_s: float, values_age_ms: int) -> int:
        """Return the age of a result, given when its model had the name. A linearizable result has no age."""
        if not self._bounded_ms:
            return 0
        return max(values_age_ms, math.ceil(1000 * (self.arrived_s - named_s)))

    def exhausted(self, model: str, *, allow_stale: bool) -> Refusal:
        """Return the error for a read whose time is up."""
        cause = self._cause or Refusal(Reason.UNCONFIRMED, "no replica has responded")
        message = f"the server could not read {model!r} within {self._limit_s:.3g} s: {cause.message}"
        hint = cause.hint or "try another server"
        if not allow_stale:
            hint += "; to accept old data without a majority, set consistency to ALLOW_STALE"
        return Refusal(Reason.UNCONFIRMED, message, hint=hint, group=cause.group)
