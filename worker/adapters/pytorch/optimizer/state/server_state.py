"""Provides `optimizer.state` for an optimizer that runs on the servers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import Any

import torch

from paramserver.errors import FailedPrecondition
from paramserver.worker.adapters.pytorch.common.fingerprint import fingerprint
from paramserver.worker.adapters.pytorch.common.process_group import local_part
from paramserver.worker.adapters.pytorch.optimizer.state.moments import KEYS

_ON_SERVERS = {"step", *KEYS.values()}


class ServerState(MutableMapping[Any, Any]):
    """A copy of the servers' state. It is downloaded on first use, and discarded by the next step."""

    def __init__(self, download: Callable[[], Mapping[Any, Any] | None]) -> None:
        """`download` returns the state by parameter, or None if the servers no longer have this step's state."""
        self._download = download
        self._entries: defaultdict[Any, Any] = defaultdict(dict)
        self._known: dict[Any, Any] | None = None
        """The fingerprints of the downloaded values, or None if nothing is downloaded."""
        self._complete = True

    @property
    def _current(self) -> defaultdict[Any, Any]:
        if self._known is None:
            found = self._download()
            self._complete, self._known = found is not None, _fingerprints(found or {})
            for parameter, entry in (found or {}).items():
                self._entries[parameter].update(entry)
        return self._entries

    def replace(self, state: Mapping[Any, Any]) -> None:
        self._current.clear()
        self._entries.update(state)

    def forget(self) -> None:
        """Discard the copy, but keep any keys that the script has added for its own use."""
        for key, entry in list(self._entries.items()):
            if torch.is_tensor(key):
                self._entries[key] = {name: value for name, value in entry.items() if name not in _ON_SERVERS}
                if not self._entries[key]:
                    del self._entries[key]
        self._known = None

    def check(self, *, new: bool) -> None:
        """Discard the copy, and raise FailedPrecondition if the script changed it. A `new` state may be cleared."""
        if (known := self._known) is None:
            return
        found = _fingerprints(self._entries)
        self.forget()
        if self._complete and not (found.items() <= known.items() if new else found == known):
            raise FailedPrecondition(
                "the script changed or reset optimizer.state, which is a copy of the servers' moments; nothing was "
                "applied",
                "to change the state, use a new model with update_on='workers', or paramserver.torch.Run",
            )

    def __getitem__(self, key: Any) -> Any:
        return self._current[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        self._current[key] = value

    def __delitem__(self, key: Any) -> None:
        del self._current[key]

    def __contains__(self, key: object) -> bool:
        return key in self._current

    def __iter__(self) -> Iterator[Any]:
        return iter(self._current)

    def __len__(self) -> int:
        return len(self._current)

    def __bool__(self) -> bool:
        """Return True even for plain SGD, because PyTorch's `get_state_dict` calls `step()` if the state is empty."""
        return True

    def __reduce__(self) -> Any:
        return self._current.__reduce__()

    def get(self, key: Any, default: Any = None) -> Any:
        return self._current.get(key, default)


def _fingerprints(state: Mapping[Any, Any]) -> dict[Any, Any]:
    """Compare in the parameter's dtype, to which PyTorch's `load_state_dict` converts the moments."""
    return {
        (id(parameter), key): float(value)
        if key == "step"
        else fingerprint(local_part(value).to("cpu", parameter.dtype))
        for parameter, entry in state.items()
        if torch.is_tensor(parameter)
        for key, value in entry.items()
        if key in _ON_SERVERS and value is not None
    }
