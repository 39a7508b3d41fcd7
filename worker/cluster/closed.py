"""Remembers when the servers last reported that the cluster is closed, and logs why the client waits."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable

from paramserver.common.errors import CLOSED_CAUSE

log = logging.getLogger("paramserver")

CURRENT_S = 3.0
"""How long a report describes the cluster. A waiting call gets a new one about twice per second."""
REMIND_S = 60.0


class ClosedReports:
    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._logged_s = -math.inf
        self.latest_s = -math.inf
        """The time of the latest report."""

    @property
    def is_current(self) -> bool:
        return self._clock() - self.latest_s < CURRENT_S

    def note(self) -> None:
        self.latest_s = self._clock()
        if self.latest_s - self._logged_s >= REMIND_S:
            self._logged_s = self.latest_s
            log.warning("waiting: %s", CLOSED_CAUSE)
