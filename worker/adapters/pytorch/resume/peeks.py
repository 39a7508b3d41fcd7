"""Lets a script look at a batch before an epoch's loop, as in `next(iter(loader))`, without losing its position."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from paramserver.worker.adapters.pytorch.resume.stateful import TrackedLoader
from paramserver.worker.api import plain_data
from paramserver.worker.errors import FailedPrecondition


class PeekableLoader(TrackedLoader):
    """A pass is a *peek* if another pass replaces it before the first backward pass of the same epoch."""

    on_peek: Callable[[], bool]
    """Called for a possible peek. It returns False if the loop does not show where its epochs begin."""
    unused = False
    """Whether the current pass may still turn out to be a peek."""
    _position_before: dict[str, Any] | None = None
    _wrong_epoch: FailedPrecondition | None = None

    def _begin_pass(self) -> Iterator[Any]:
        if self.unused and self.on_peek():
            self._fetches, self._wrong_epoch = 0, None
            self._restored = self._position_before
        self.unused, self._position_before = True, None
        if self._restored is not None:
            self._restore(self._restored)  # The script may have loaded an older checkpoint into the loader.
            if not self._restored["state"].get("_iterator_finished"):
                self._position_before = plain_data.copy(self._restored)
        try:
            return super()._begin_pass()
        except FailedPrecondition as error:
            if self._position_before is None or self._wrong_epoch is not None:
                raise
            self._wrong_epoch = error  # A script may peek before it calls `set_epoch`.
            self.target.load_state_dict({})
            return self._iterator()

    def count_batches(self) -> None:
        if self._wrong_epoch is not None:
            raise self._wrong_epoch
        self.unused = False
        super().count_batches()
