"""Decides when a source's failure has lasted too long to pass."""

from __future__ import annotations

import time
from collections.abc import Hashable, Mapping
from typing import Any

RETRY_S = 0.1
"""The pause before a source repeats a request that has failed."""


class Patience:
    """Times each failure separately, so that one failing partition or file stops no other."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._since_s: dict[Hashable, float] = {}

    def failed(self, what: Hashable, error: Exception) -> None:
        """Raise `error` if `what` has only failed since the timeout began."""
        now_s = time.monotonic()
        if now_s - self._since_s.setdefault(what, now_s) >= self._timeout_s:
            raise error

    def passed(self, what: Hashable) -> None:
        self._since_s.pop(what, None)

    def only_failed(self, errors: Mapping[Any, Exception]) -> None:
        """Note these failures, and that everything else has passed."""
        self._since_s = {what: since_s for what, since_s in self._since_s.copy().items() if what in errors}
        for what, error in errors.items():
            self.failed(what, error)
