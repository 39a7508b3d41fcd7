"""Tests that a reader reuses a version's buffer only when no caller references it (P5 exact-deltas)."""

from __future__ import annotations

import weakref

import numpy as np
import pytest

from paramserver.errors import ProtocolError
from paramserver.model.spec import NonFinite
from paramserver.worker.publish.contents import NamedTensors, Packed, packed
from paramserver.worker.publish.deltas import Delta
from paramserver.worker.publish.held import VersionCache


class Versions:
    """Generates versions that each change one weight."""

    def __init__(self) -> None:
        self._weights = np.zeros(1000, np.float32)
        self.last: Packed | None = None

    def next(self, at: int) -> tuple[Delta | None, Packed]:
        self._weights[at] = at
        version = self.last = packed({"w": self._weights, "fixed": np.ones(8)}, None, NonFinite.REJECT, self.last)
        delta = version.delta
        return None if delta is None else Delta(delta[0].view(np.uint8)[: delta[1]]), version


def cache_with_first_version() -> tuple[Versions, VersionCache, NamedTensors]:
    """Return a version generator, a cache that holds the first version, and that version's tensors."""
    versions, held = Versions(), VersionCache()
    _, first = versions.next(1)
    held.whole(first.flat.copy(), first.size, first.named)
    contents = held.taken(first.size)
    return versions, held, contents


def advance(versions: Versions, held: VersionCache, at: int) -> NamedTensors:
    """Change the weight at index `at`, apply the delta to the cache, and return the new tensors."""
    delta, version = versions.next(at)
    assert delta is not None
    assert held.lead_on([delta], version.size, version.named)
    contents = held.taken(version.size)
    assert contents["w"][at] == at
    return contents


def test_only_unreferenced_buffers_are_reused() -> None:
    """Versions that the caller still references keep their values. Version 4 reuses the buffer of the released
    version 2.
    """
    versions, held, first = cache_with_first_version()
    kept = first["w"]
    second = advance(versions, held, 2)
    del first
    third = advance(versions, held, 3)  # `kept` still references the first version.
    assert (kept[1], kept[2], second["w"][2], second["w"][3]) == (1, 0, 2, 0)
    address = second.raw.ctypes.data
    del second
    fourth = advance(versions, held, 4)
    assert fourth.raw.ctypes.data == address
    assert third["w"][4] == 0


@pytest.mark.parametrize("referenced", [False, True])
def test_a_single_reference_decides_whether_the_spare_is_used(referenced: bool) -> None:
    """This fails if Python changes what `sys.getrefcount` counts. An address could be equal by chance."""
    versions, held, first = cache_with_first_version()
    spare = weakref.ref(first.raw.base)
    kept = spare() if referenced else None
    before = spare().tobytes()
    del first
    advance(versions, held, 2)
    held.catch_up()
    assert (spare().tobytes() == before) == referenced
    room = held.room(len(before) // 4)
    assert (room is spare()) == (kept is None)


def test_modifying_cached_weights_forces_a_full_download() -> None:
    """The caller writes into its weights, so the next delta fails. The cache then accepts only a full version with
    the right digest.
    """
    versions, held, first = cache_with_first_version()
    first["w"][7] = 5
    delta, version = versions.next(2)
    assert delta is not None
    assert not held.lead_on([delta], version.size, version.named)
    assert held.named == b""
    with pytest.raises(ProtocolError, match="a version has digest"):
        held.whole(np.zeros_like(version.flat), version.size, version.named)
    held.whole(version.flat.copy(), version.size, version.named)
    assert held.taken(version.size)["w"][2] == 2


def test_buffer_updated_in_advance_is_reused_for_the_next_version() -> None:
    """`catch_up` leaves version 1's buffer alone while it is referenced. After its release, version 3 uses it."""
    versions, held, first = cache_with_first_version()
    second = advance(versions, held, 2)
    held.catch_up()
    assert first["w"][2] == 0, "a referenced buffer must not change"
    address = first.raw.ctypes.data
    del first
    held.catch_up()
    third = advance(versions, held, 3)
    assert third.raw.ctypes.data == address
    assert (third["w"][2], third["w"][3], second["w"][3]) == (2, 3, 0)
