"""The bytes that a reader has, and how it gets the next ones from them (P5 exact-deltas).

Two versions are kept: the last one, and the one before, whose memory the next one takes once nobody else looks at it.
So a small change costs no copy of the whole. Invariant: memory that a caller still sees is never written to. Must not
know: clusters, epochs.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from paramserver.common.checksum import digest
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.errors import ProtocolError
from paramserver.worker.publish.contents import NamedTensors
from paramserver.worker.publish.deltas import Delta

_OURS = 2
"""References to an array that only this module has: the attribute, and the argument of `getrefcount`."""


@dataclass(slots=True)
class _Before:
    flat: Flat
    deltas: Sequence[Delta] | None
    """They lead to the last version; None: it was sent as a whole."""


class VersionCache:
    """Of one reader. Runs on any thread, one call at a time."""

    def __init__(self) -> None:
        self.named = b""
        """The digest of the last version; empty: there is none."""
        self._flat: Flat | None = None
        self._before: _Before | None = None
        self._taking = threading.Lock()
        """Of `_before`: a `catch_up` that nobody waits for any more runs beside the next call."""

    def room(self, elements: int) -> Flat:
        """Memory for a whole version."""
        before = self._taken()
        return before.flat if before is not None and before.flat.size == elements else np.empty(elements, FLOAT)

    def whole(self, flat: Flat, size: int, named: bytes) -> None:
        """Take what was filled as the last version. Raises ProtocolError if it is another one."""
        if (found := digest([flat.view(np.uint8)[:size].data])) != named:
            raise ProtocolError(f"a version has digest {found.hex()}, not {named.hex()}")
        self._put(flat, named, None)

    def lead_on(self, deltas: Sequence[Delta], size: int, named: bytes) -> bool:
        """Make the version of that digest the last one. False: it is not what these deltas lead to from here, since the
        caller has written into what it was given; nothing is held then."""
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
        """Lead the memory that the next version takes to the last one, while there is time."""
        with self._taking:
            last, before = self._flat, self._before
            if last is None or before is None or not before.deltas or sys.getrefcount(before.flat) > _OURS:
                return
            self._before = None  # whoever does not wait for this takes other memory
        for delta in before.deltas:
            delta.apply(before.flat)
        with self._taking:
            if self._flat is last:
                self._before = _Before(before.flat, ())

    def taken(self, size: int) -> NamedTensors:
        """The last version, in place. Its tensors are hashed here, before a caller can write into them."""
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
        """The version before, unless somebody else still looks at it."""
        with self._taking:
            before, self._before = self._before, None
        return before if before is not None and sys.getrefcount(before.flat) <= _OURS else None
