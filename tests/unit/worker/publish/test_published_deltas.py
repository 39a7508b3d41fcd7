"""Tests that a delta reproduces the next version exactly (P5 exact-deltas)."""

from __future__ import annotations

import struct

import numpy as np
import pytest

from paramserver.errors import ProtocolError
from paramserver.worker.publish.deltas import WORTH, Delta
from tests.unit.worker.publish.whole_delta import delta_of


@pytest.mark.parametrize("share", [0.0, 1e-5, 0.01, 0.2])
@pytest.mark.parametrize("elements", [1, 1000, 300_001])
def test_base_plus_delta_is_bit_identical_to_the_next_version(share: float, elements: int) -> None:
    """A random fraction of the elements changes. A delta may be omitted only for a single element or a 20% change."""
    rng = np.random.default_rng(elements)
    base = rng.integers(0, 2**32, elements, dtype=np.uint32)
    new = np.where(rng.random(elements) < share, rng.integers(0, 2**32, elements, dtype=np.uint32), base)
    delta = delta_of(base.view(np.float32), new.astype(np.uint32).view(np.float32))
    if delta is None:
        assert elements == 1 or share == 0.2
        return
    flat, size = delta
    assert size < WORTH * new.nbytes
    held = base.view(np.float32).copy()
    Delta(flat.view(np.uint8)[:size]).apply(held)
    assert held.tobytes() == new.astype(np.uint32).tobytes()


def test_delta_encodes_distant_adjacent_and_boundary_changes() -> None:
    """The first, the last, widely spaced or consecutive elements of 100,000 change. Applying each delta reproduces
    the new array exactly.
    """
    base = np.zeros(100_000, np.float32)
    for changed in ([0], [99_999], [0, 127, 128, 99_999], [0, 1, 2]):
        new = base.copy()
        new[changed] = 1
        flat, size = delta_of(base, new) or (base, 0)
        held = base.copy()
        Delta(flat.view(np.uint8)[:size]).apply(held)
        assert held.tobytes() == new.tobytes()


def test_small_bf16_update_has_a_small_delta() -> None:
    """After an update of 1e-6 per weight, the delta is less than a fifteenth of the full size."""
    rng = np.random.default_rng(1)
    weights = rng.normal(0, 0.02, 1 << 20).astype(np.float32)
    stepped = weights + np.float32(1e-6) * np.sign(rng.normal(size=weights.size)).astype(np.float32)
    base, new = ((array.view(np.uint32) >> 16).astype(np.uint16).view(np.float32) for array in (weights, stepped))
    delta = delta_of(base, new)
    assert delta is not None
    assert delta[1] < new.nbytes / 15


def test_invalid_delta_is_rejected_and_changes_nothing() -> None:
    """A truncated delta and a delta that points beyond the array both raise ProtocolError."""
    base = np.zeros(1000, np.float32)
    new = base.copy()
    new[7] = 1
    flat, size = delta_of(base, new) or (base, 0)
    raw = flat.view(np.uint8)[:size]
    for wrong in (raw[:-1], raw[:5], raw[:0]):
        with pytest.raises(ProtocolError, match="invalid delta"):
            Delta(wrong).apply(base)
    with pytest.raises(ProtocolError, match="beyond the end"):
        Delta(raw).apply(np.zeros(3, np.float32))
    assert not base.any()


def test_delta_truncated_within_a_position_is_rejected() -> None:
    with pytest.raises(ProtocolError, match="is truncated"):
        Delta(np.frombuffer(struct.pack("<QQQ", 1, 0, 2) + bytes([1, 0, 255]), np.uint8))
