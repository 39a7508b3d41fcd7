"""Records when a node's alarms begin and end, in its log and in the monitoring page's events.

The components report only their current alarms, as text. This module compares those texts with the previous ones.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable

from paramserver.server.observe.incidents import Incidents

log = logging.getLogger("paramserver")

_QUANTITY = re.compile(r"(?<!node )(?<!group )\b\d+([.,:]\d+)*")
"""Matches each number that does not name a node or a group."""


class _Changes:
    """Finds the alarms that began or ended. An alarm continues if only a quantity changes, such as its duration."""

    def __init__(self) -> None:
        self._current: dict[str, str] = {}

    def update(self, lines: Iterable[str]) -> tuple[list[str], list[str]]:
        """Return the alarms that began and the alarms that ended since the last call."""
        before, self._current = self._current, {_QUANTITY.sub("#", line): line for line in lines}
        began = [line for key, line in self._current.items() if key not in before]
        return began, [line for key, line in before.items() if key not in self._current]


class AlarmHistory:
    """Call both methods about once per second, with the current alarms.

    An ending is worded "no longer reports", because a leader's alarms also end when another node becomes the leader.
    """

    def __init__(self, node: int, incidents: Incidents) -> None:
        self._node = node
        self._incidents = incidents
        self._logged = _Changes()
        self._shown = _Changes()

    def log_changes(self, lines: Iterable[str]) -> None:
        began, ended = self._logged.update(lines)
        for line in ended:
            log.warning("this node no longer reports: %s", line)
        for line in began:
            log.error("alarm: %s", line)

    def add_events(self, lines: Iterable[str]) -> None:
        began, ended = self._shown.update(lines)
        for line in ended:
            self._incidents.add(f"node {self._node} no longer reports: {line}")
        for line in began:
            self._incidents.add(f"node {self._node} reports: {line}")


def about_maintenance(troubles: Iterable[str]) -> list[str]:
    """Select the alarms about long maintenance from the troubles of the metadata group's leader."""
    return [line for line in troubles if " has been in maintenance for " in line]
