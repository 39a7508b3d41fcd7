"""A reader's memory is used again for later versions, and never while somebody looks at it (P5 exact-deltas)."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.errors import ProtocolError
from paramserver.model.spec import NonFinite
from paramserver.worker.publish.contents import NamedTensors, Packed, packed
from paramserver.worker.publish.deltas import Delta
from paramserver.worker.publish.held import VersionCache


class Versions:
    """Weights of which one changes with each version."""

    def __init__(self) -> None:
        self._weights = np.zeros(1000, np.float32)
        self.last: Packed | None = None

    def next(self, at: int) -> tuple[Delta | None, Packed]:
        self._weights[at] = at
        made = self.last = packed({"w": self._weights, "fixed": np.ones(8)}, None, NonFinite.REJECT, self.last)
        delta = made.delta
        return None if delta is None else Delta(delta[0].view(np.uint8)[: delta[1]]), made


def held_first() -> tuple[Versions, VersionCache, NamedTensors]:
    versions, held = Versions(), VersionCache()
    _, first = versions.next(1)
    held.whole(first.flat.copy(), first.size, first.named)
    contents = held.taken(first.size)
    return versions, held, contents


def lead(versions: Versions, held: VersionCache, at: int) -> NamedTensors:
    delta, made = versions.next(at)
    assert delta is not None
    assert held.lead_on([delta], made.size, made.named)
    contents = held.taken(made.size)
    assert contents["w"][at] == at
    return contents


def test_what_a_caller_sees_stays_and_what_nobody_sees_is_written_over() -> None:
    versions, held, first = held_first()
    kept = first["w"]
    second = lead(versions, held, 2)
    del first
    third = lead(versions, held, 3)  # one array of the first is still there
    assert (kept[1], kept[2], second["w"][2], second["w"][3]) == (1, 0, 2, 0)
    place = second.raw.ctypes.data
    del second
    fourth = lead(versions, held, 4)
    assert fourth.raw.ctypes.data == place
    assert third["w"][4] == 0


def test_who_writes_into_weights_gets_the_whole_next_time() -> None:
    versions, held, first = held_first()
    first["w"][7] = 5
    delta, made = versions.next(2)
    assert delta is not None
    assert not held.lead_on([delta], made.size, made.named)
    assert held.named == b""
    with pytest.raises(ProtocolError, match="a version has digest"):
        held.whole(np.zeros_like(made.flat), made.size, made.named)
    held.whole(made.flat.copy(), made.size, made.named)
    assert held.taken(made.size)["w"][2] == 2


def test_memory_that_was_led_on_ahead_takes_the_next_version() -> None:
    versions, held, first = held_first()
    second = lead(versions, held, 2)
    held.catch_up()
    assert first["w"][2] == 0, "somebody still looks at it"
    place = first.raw.ctypes.data
    del first
    held.catch_up()
    third = lead(versions, held, 3)
    assert third.raw.ctypes.data == place
    assert (third["w"][2], third["w"][3], second["w"][3]) == (2, 3, 0)
