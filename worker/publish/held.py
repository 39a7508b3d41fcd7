"""Caches a reader's current version, and builds the next version from it by applying deltas (P5 exact-deltas).

The cache keeps two buffers: the current version and a spare, which holds the previous version. Once the caller has
dropped all references to the spare, the cache builds the next version in that buffer. A small change therefore needs no
full copy. Memory that a caller still references is never overwritten.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from paramserver.common.checksum import digest
from paramserver.errors import ProtocolError
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.publish.contents import NamedTensors
from paramserver.worker.publish.deltas import Delta

_OURS = 2
"""The value of `sys.getrefcount` for an array that no caller holds. One reference is the cache's own attribute, and the
other is the argument of `getrefcount`.
"""


@dataclass(slots=True)
class _Before:
    flat: Flat
    deltas: Sequence[Delta] | None
    """The deltas that turn `flat` into the current version, or None if the current version was downloaded in full."""


class VersionCache:
    """The cache of one reader. Any thread may call it, but only one call may run at a time."""

    def __init__(self) -> None:
        self.named = b""
        """The digest of the current version, or empty if there is none."""
        self._flat: Flat | None = None
        self._before: _Before | None = None
        self._taking = threading.Lock()
        """Protects `_before`, because a cancelled `catch_up` may still be running during the next call."""

    def room(self, elements: int) -> Flat:
        """Return a buffer for a full version, reusing the spare if possible."""
        before = self._taken()
        return before.flat if before is not None and before.flat.size == elements else np.empty(elements, FLOAT)

    def whole(self, flat: Flat, size: int, named: bytes) -> None:
        """Make a fully downloaded buffer the current version. Raises ProtocolError if its digest is not `named`."""
        if (found := digest([flat.view(np.uint8)[:size].data])) != named:
            raise ProtocolError(f"a version has digest {found.hex()}, not {named.hex()}")
        self._put(flat, named, None)

    def lead_on(self, deltas: Sequence[Delta], size: int, named: bytes) -> bool:
        """Apply deltas to produce the version with digest `named`, and make it the current version.

        Return False and empty the cache if the result has a different digest. That happens if the caller has modified
        the arrays of an earlier version.
        """
        last, before = self._flat, self._taken()
        if last is None:
            return False
        if before is not None and before.deltas is not None and before.flat.size == last.size:
            flat, steps = before.flat, [*before.deltas, *deltas]
        else:
            flat, steps = last.copy(), [*deltas]
        try:
            for delta in steps:
                delta.apply(flat)
            well = digest([flat.view(np.uint8)[:size].data]) == named
        except ProtocolError:
            well = False
        if well:
            self._put(flat, named, deltas)
        else:
            self.named, self._flat = b"", None
        return well

    def catch_up(self) -> None:
        """Bring the spare buffer up to the current version while the reader is idle, to speed up the next update."""
        with self._taking:
            last, before = self._flat, self._before
            if last is None or before is None or not before.deltas or sys.getrefcount(before.flat) > _OURS:
                return
            # Take the spare away while it is being updated. A concurrent call then allocates new memory instead.
            self._before = None
        for delta in before.deltas:
            delta.apply(before.flat)
        with self._taking:
            if self._flat is last:
                self._before = _Before(before.flat, ())

    def taken(self, size: int) -> NamedTensors:
        """Return views of the current version. The tensors are hashed here, before a caller can modify them."""
        if self._flat is None:
            raise ValueError("nothing is held")
        contents = NamedTensors(self._flat.view(np.uint8)[:size])
        contents.fingerprints()
        return contents

    def _put(self, flat: Flat, named: bytes, deltas: Sequence[Delta] | None) -> None:
        with self._taking:
            self._before = None if self._flat is None else _Before(self._flat, deltas)
            self._flat, self.named = flat, named

    def _taken(self) -> _Before | None:
        """Remove and return the spare buffer. Return None if there is no spare or a caller still references it."""
        with self._taking:
            before, self._before = self._before, None
        return before if before is not None and sys.getrefcount(before.flat) <= _OURS else None
