"""A server's named counters.

Counter names come from the code and never from input, so their number stays small. Counters never decrease.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping


class Counters:
    """A set of counters, used only on the event loop. `include` adds counters that another component maintains."""

    def __init__(self) -> None:
        self._own: Counter[str] = Counter()
        self._others: list[tuple[str, Callable[[], Mapping[str, int]]]] = []

    def add(self, name: str, count: int = 1) -> None:
        self._own[name] += count

    def include(self, prefix: str, counts: Callable[[], Mapping[str, int]]) -> None:
        self._others.append((prefix, counts))

    def all(self) -> dict[str, int]:
        values = dict(self._own)
        for prefix, counts in self._others:
            for name, count in counts().items():
                key = f"{prefix}{name}"
                values[key] = values.get(key, 0) + count
        return values
