"""Tests copying weights from the host to a device, including their ordering with the caller's kernels."""

from __future__ import annotations

import gc
from typing import Any

import numpy as np
import pytest

from paramserver.numerics.codecs import Codec, Encoded, decode, encode
from paramserver.worker.device import incoming
from paramserver.worker.device.incoming import Incoming
from tests.softgpu import control
from tests.unit.worker.device.helpers import (
    GPU_KINDS,
    KINDS,
    counted,
    device_of,
    keep_busy,
    layout_of,
    random_gradients,
)

SHAPES = {"a": (40, 50), "b": (3001,), "c": (1,)}


def fill(landing: Any, codec: Codec, weights: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Write encoded weights into the host buffer as if they had been received, and return their decoded values."""
    flat = np.concatenate([weights[name].reshape(-1) for name in SHAPES])
    payload = bytes(encode(codec, flat))
    if isinstance(landing.flat, Encoded):
        landing.flat.shorts[:] = np.frombuffer(payload, np.uint16)
    else:
        landing.flat[:] = flat
    return layout_of(SHAPES).unflatten(decode(codec, payload, flat.size))


@pytest.mark.parametrize("codec", list(Codec))
@pytest.mark.parametrize("kind", KINDS)
def test_loaded_weights_are_visible_to_the_next_kernel(
    kind: str, codec: Codec, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A kernel that runs right after `load` sees the decoded weights. No copy uses pageable memory."""
    monkeypatch.setattr(incoming, "PIECE_ELEMENTS", 1023)
    with device_of(kind) as device:
        to = Incoming(layout_of(SHAPES), codec, device.backend())
        for step in range(2):
            to.idle()
            expected = fill(to.landing, codec, random_gradients(SHAPES, step))
            weights = to.load()
            for name, array in weights.items():
                assert device.to_host(array + 0).tobytes() == (expected[name] + 0).tobytes()
        if counted(device):
            assert control.count("pageable copy") == 2 * len(SHAPES), "only the test's own calls of to_host"


@pytest.mark.parametrize("kind", GPU_KINDS)
def test_kernel_queued_before_a_load_reads_the_old_weights(kind: str) -> None:
    """An evaluation kernel is pending when new weights are loaded. The load must not overwrite its input."""
    with device_of(kind) as device:
        to = Incoming(layout_of(SHAPES), Codec.BF16, device.backend())
        old = fill(to.landing, Codec.BF16, random_gradients(SHAPES, 1))
        to.load()
        keep_busy(device.xp)
        read = {name: array.copy() for name, array in to.weights.items()}
        to.idle()
        fill(to.landing, Codec.BF16, random_gradients(SHAPES, 2))
        to.load()
        to._backend.wait()
        assert all(read[name].get().tobytes() == array.tobytes() for name, array in old.items())


@pytest.mark.cupy
@pytest.mark.softgpu
@pytest.mark.parametrize("kind", GPU_KINDS)
def test_idle_waits_for_the_upload_before_the_host_buffer_is_reused(kind: str) -> None:
    """The upload is still pending after `load`. Overwriting the host buffer after `idle` does not change the
    device's weights.
    """
    with device_of(kind) as device:
        to = Incoming(layout_of(SHAPES), Codec.FP16, device.backend())
        expected = fill(to.landing, Codec.FP16, random_gradients(SHAPES))
        to.load()
        assert not (kind == "cupy" and counted(device) and control.count("run upload"))
        to.idle()
        fill(to.landing, Codec.FP16, random_gradients(SHAPES, 2))
        for name, array in to.weights.items():
            assert device.to_host(array).tobytes() == expected[name].tobytes()


@pytest.mark.cupy
def test_encoded_host_buffer_has_the_digest_of_its_decoded_values() -> None:
    """For each codec, one buffer holds encoded weights and another holds their float32 values. The digests are
    equal.
    """
    with device_of("cupy") as device:
        for codec in Codec:
            to = Incoming(layout_of(SHAPES), codec, device.backend())
            expected = fill(to.landing, codec, random_gradients(SHAPES))
            plain = Incoming(layout_of(SHAPES), Codec.FP32, device.backend())
            fill(plain.landing, Codec.FP32, expected)
            assert to.landing.digest() == plain.landing.digest()


@pytest.mark.parametrize("kind", GPU_KINDS)
def test_pinned_memory_is_freed_only_after_its_copies_finish(kind: str) -> None:
    """The caller drops a pinned buffer during an upload, and the data still arrives. CuPy's pool would reuse freed
    memory immediately.
    """
    with device_of(kind) as device:
        backend = device.backend()
        into = backend.zeros(100, np.float32)
        host = backend.pinned(100, np.float32)
        host[:] = 7
        backend.upload(host, into, 0, 100)
        del host
        gc.collect()
        backend.wait()
        assert device.to_host(into).tolist() == [7.0] * 100
