"""Checks the scalars that pushes carry, and adds them up until the next report to the servers.

Values are added up in the intervals of steps that the servers' curves use, so memory does not grow with the steps.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Mapping
from typing import Any

from paramserver.common.listing import shortened
from paramserver.errors import InvalidArgument
from paramserver.wire.job_reports import POINTS_MAX, SCALARS_MAX, TEXT_CHARACTERS_MAX, Point, Series, thinned
from paramserver.worker.device.caller import on_host_if_cupy


class Scalars:
    """The unreported scalars of one rank. Any thread may call `check` and `add`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._names: set[str] = set()
        self._latest: dict[str, float] = {}
        self._sums: dict[str, list[list[Any]]] = {}
        """For each name, the last step, total and count of each interval."""
        self._unconfirmed: dict[str, tuple[Point, ...]] = {}
        self._first_step: int | None = None
        self._shift = 0
        """The intervals are `2 ** _shift` steps long."""

    def check(self, given: Mapping[str, Any]) -> dict[str, float]:
        """Convert numbers, and arrays or tensors with one element, to floats. Raises InvalidArgument."""
        if type(given) is not dict and not isinstance(given, Mapping):
            raise InvalidArgument(f"scalars: expected a dictionary, received {type(given).__name__}", _EXAMPLE)
        values = {}
        for name in given:
            value = given[name]
            values[name] = value if type(value) is float else _number(name, value)
        if not values.keys() <= self._names:
            self._names = _checked_names(self._names | values.keys())
        return values

    def add(self, step: int, values: Mapping[str, float]) -> None:
        with self._lock:
            if self._first_step is None:
                self._first_step = step
            while (step >> self._shift) - (self._first_step >> self._shift) >= POINTS_MAX:
                self._shift += 1
            self._latest |= values
            for name in values:
                sums = self._sums.setdefault(name, [])
                if not sums or sums[-1][0] >> self._shift != step >> self._shift:
                    sums.append([step, 0.0, 0])
                last = sums[-1]
                last[0] = step
                if -math.inf < values[name] < math.inf:  # One NaN would otherwise spread as the intervals merge.
                    last[1] += values[name]
                    last[2] += 1

    def unreported(self) -> tuple[Series, ...]:
        """Return all values since the last call of `confirm`."""
        with self._lock:
            sums, self._sums, latest = self._sums, {}, dict(self._latest)
        for name, new in sums.items():
            self._unconfirmed[name] = thinned([*self._unconfirmed.get(name, ()), *(Point(*one) for one in new)])
        return tuple(Series(name, points, latest[name]) for name, points in self._unconfirmed.items())

    def confirm(self) -> None:
        """Record that the servers have received the last result of `unreported`."""
        self._unconfirmed = {}


_EXAMPLE = 'pass scalars={"loss": loss}'


def _number(name: object, value: Any) -> float:
    value = on_host_if_cupy(value, "scalars")
    try:
        return float((value.item() if hasattr(value, "item") else value) + 0.0)
    except TypeError, ValueError, RuntimeError, OverflowError:
        received = type(value).__name__ + (f" of shape {tuple(value.shape)}" if hasattr(value, "shape") else "")
        problem = f"scalar {_shown(name)}: expected one real number, received {received}"
        raise InvalidArgument(problem, "pass a number, or an array with one element") from None


def _checked_names(names: set[str]) -> set[str]:
    for name in names:
        if not isinstance(name, str) or not 0 < len(name) <= TEXT_CHARACTERS_MAX or not name.isprintable():
            hint = f"use 1 to {TEXT_CHARACTERS_MAX} printable characters"
            raise InvalidArgument(f"{_shown(name)} is not a valid name of a scalar", hint)
    if len(names) > SCALARS_MAX:
        problem = f"the pushes would carry {len(names)} different scalars, but the limit is {SCALARS_MAX}"
        raise InvalidArgument(problem, "reuse the earlier names, and use an experiment tracker for more")
    return names


def _shown(name: object) -> str:
    return shortened(repr(name), 2 * TEXT_CHARACTERS_MAX)
