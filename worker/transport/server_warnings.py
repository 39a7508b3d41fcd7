"""Logs the warnings that servers attach to a step, such as that a table is full."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable

REPEAT_S = 600.0
"""Every data group repeats a warning in every step. It is logged again after this time."""

log = logging.getLogger("paramserver")


class ServerWarnings:
    """For one client, on its event loop."""

    def __init__(self) -> None:
        self._logged_s: dict[str, float] = {}

    def report(self, warnings: Iterable[str]) -> None:
        now_s = time.monotonic()
        self._logged_s = {text: then_s for text, then_s in self._logged_s.items() if now_s - then_s < REPEAT_S}
        for text in warnings:
            if text not in self._logged_s:
                self._logged_s[text] = now_s
                log.warning("%s", text)
