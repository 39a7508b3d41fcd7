"""Reads the rows that a serving process has not cached, and decides what happens if no majority confirms them.

A request waits for about as long as an election can take. After that, the outage is known, and requests fail
immediately instead of queueing behind each other. With `allow_stale`, any surviving replica serves them instead.

A background thread asks for a confirmation once per second. It ends the outage, and measures the staleness: a handle
never goes back, so its rows are at least as new as its last confirmation.

Failing at the first missing confirmation would drop requests in every election. Serving expired rows from the cache
would mix rows of unknown age with those whose age is reported.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from paramserver.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    NotFound,
    ParameterServerError,
    Unavailable,
)
from paramserver.worker.api.model.model import Model
from paramserver.worker.publish.table_following import RowsGone
from paramserver.worker.types.consistency import ALLOW_STALE, LINEARIZABLE

log = logging.getLogger(__name__)

PATIENCE_S = 4.0
"""How long rows may be unavailable before requests fail. This covers an election with one split vote."""
CHECK_S = 1.0


class RowAccess:
    """Any thread may call `read`. `timeout_s` is the client's timeout."""

    def __init__(self, *, allow_stale: bool, timeout_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self.allow_stale = allow_stale
        self.outage = ""
        """Why rows cannot be read now, or an empty string."""
        self._patience_s = min(PATIENCE_S, timeout_s)
        self._consistency = ALLOW_STALE if allow_stale else LINEARIZABLE
        self._clock = clock
        self._model: Model | None = None
        self._confirmed_s = -math.inf
        self._served_s = -math.inf
        """When the latest check began that the servers have responded to."""

    def use(self, model: Model | None, *, confirmed: bool) -> None:
        """From now on, check the model of a version that has just arrived. Pass None if it caches no rows."""
        if model is not self._model:
            self._model, self.outage = model, ""
            self._confirmed_s = self._clock() if confirmed else -math.inf

    @property
    def staleness_s(self) -> float:
        """An upper limit on the age of the rows that the servers return. It is infinite before any confirmation."""
        return 0.0 if self._model is None else self._clock() - self._confirmed_s

    def read(self, model: Model, table: str, keys: Any) -> Any:
        """Return the rows of the keys. Raises Unavailable during an outage, and RowsGone."""
        if outage := self.outage:
            raise Unavailable(outage)
        consistency, began_s = self._consistency, self._clock()
        try:
            try:
                return model.tables.lookup({table: keys}, consistency=consistency, timeout=self._patience_s)[table]
            except DeadlineExceeded as error:
                if self._served_s <= began_s:
                    self._set_outage(outage := self._described(error))
                    raise Unavailable(outage) from None
            # The servers have responded to a check meanwhile, so this lookup is only large or slow.
            return model.tables.lookup({table: keys}, consistency=consistency)[table]
        except (FailedPrecondition, NotFound) as error:
            raise RowsGone(error.cause, error.hint) from None

    def watch(self, ended: threading.Event) -> None:
        while not ended.wait(CHECK_S if not self.outage else CHECK_S / 10):
            self.check()

    def check(self) -> None:
        """Ask for a confirmation of all parts of the tables, and begin or end an outage."""
        if (model := self._model) is None:
            return
        began_s, no_keys = self._clock(), {next(iter(model.tables)): np.empty(0, np.int64)}
        try:
            found = model.tables.lookup(no_keys, consistency=self._consistency, timeout=self._patience_s)
        except (DeadlineExceeded, Unavailable) as error:
            self._set_outage(self._described(error))
        except ParameterServerError:
            self._set_outage("")  # This is no outage. A request fails with the real cause, such as a deleted model.
        else:
            self._served_s = began_s
            if found.confirmed:
                self._confirmed_s = began_s
            self._set_outage("")

    def _set_outage(self, outage: str) -> None:
        if outage and not self.outage:
            log.warning("requests that need rows fail: %s", outage)
        elif self.outage and not outage:
            log.info("the outage of the rows has ended")
        self.outage = outage

    def _described(self, error: ParameterServerError) -> str:
        if self.allow_stale:
            return f"no replica has rows as new as those that were already served: {error.cause}"
        return f"no majority confirms the rows, and --allow-stale is not set: {error.cause}"
