"""Lets `track()` take a dict, a list or a SimpleNamespace, which is restored in place."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from paramserver.worker.errors import InvalidArgument


class _InPlace:
    def __init__(self, values: Any) -> None:
        self._values = vars(values) if isinstance(values, SimpleNamespace) else values

    def state_dict(self) -> Any:
        return list(self._values) if isinstance(self._values, list) else dict(self._values)

    def load_state_dict(self, state: Any) -> None:
        self._values.clear()
        (self._values.extend if isinstance(self._values, list) else self._values.update)(state)


def with_state(name: str, target: Any) -> Any:
    """Give a plain container `state_dict` and `load_state_dict`. Raises InvalidArgument for an immutable value."""
    if hasattr(target, "state_dict"):
        return target
    if isinstance(target, int | float | str | tuple):
        cause = f"track({name}=...): a {type(target).__name__} has no state_dict(), and cannot be restored in place"
        raise InvalidArgument(cause, "keep it in a dict, a list or a SimpleNamespace")
    return _InPlace(target) if isinstance(target, dict | list | SimpleNamespace) else target
