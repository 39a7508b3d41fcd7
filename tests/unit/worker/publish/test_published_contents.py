"""Tests how the tensors of a published version are serialized and validated."""

from __future__ import annotations

import json
import struct
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from paramserver.errors import InvalidArgument, NonFinite, ProtocolError
from paramserver.model.spec import NonFinite as Policy
from paramserver.worker.publish import contents
from paramserver.worker.publish.contents import NamedTensors, packed
from paramserver.worker.publish.deltas import Delta
from tests.unit.worker.publish.whole_delta import delta_of


def unpacked(tensors: dict[str, Any], dtype: str | None = None, policy: Policy = Policy.REJECT) -> NamedTensors:
    """Pack the tensors and read them back."""
    return NamedTensors(packed(tensors, dtype, policy).raw)


def test_tensors_of_any_shape_and_dtype_round_trip() -> None:
    """Transposed, scalar, big-endian, boolean and empty tensors keep their values and shapes."""
    tensors = {
        "a.b": np.arange(6, dtype=np.float32).reshape(2, 3).T,
        "scalar": np.float64(0.1),
        "half": np.array([1.5], np.float16),
        "int4 pairs": np.arange(5, dtype=np.uint8),
        "ids": np.arange(3, dtype=">i8"),
        "mask": np.array([True, False, True]),
        "empty": np.zeros((0, 4), np.float32),
    }
    result = unpacked(tensors)
    assert sorted(result) == sorted(tensors)
    for name, expected in tensors.items():
        np.testing.assert_array_equal(result[name], expected)
        assert result[name].shape == np.shape(expected)


def test_packed_version_is_readable_by_safetensors() -> None:
    library = pytest.importorskip("safetensors.numpy")
    raw = unpacked({"w": np.ones((2, 2), np.float32), "q": np.arange(3, dtype=np.int8)}).raw.tobytes()
    read = library.load(raw)
    assert read["w"].tolist() == [[1, 1], [1, 1]]
    assert read["q"].tolist() == [0, 1, 2]


def test_dtype_option_converts_floats_but_not_integers() -> None:
    values = np.array([1.0, 1 + 2**-9, -3.0e38, 1e-40], np.float32)
    result = unpacked({"w": values, "n": np.array([7], np.int32)}, "bf16")
    assert result.tensors["w"][0] == "BF16"
    assert result["w"].tolist()[:2] == [1.0, 1.0]
    assert result["n"].dtype == np.int32
    assert unpacked({"w": values[:2]}, "fp16")["w"].dtype == np.float16


def test_float8_keeps_its_bits_and_is_read_as_float32() -> None:
    """Float8 is not converted when published, and its NaN is detected. If ml_dtypes is installed, all 256 codes of
    both types are compared with it.
    """
    kinds = {name: np.arange(256, dtype=np.uint8) for name in ("float8_e4m3fn", "float8_e5m2")}

    class Float8:
        """An array with a dtype that NumPy does not know, as in JAX."""

        dtype = "float8_e4m3fn"

        def __array__(self, *_: object, **__: object) -> np.ndarray[Any, Any]:
            return kinds["float8_e4m3fn"]

    result = unpacked({"w": Float8()}, "bf16", Policy.ALLOW)
    assert result.tensors["w"][0] == "F8_E4M3"
    assert result["w"][[0x00, 0x01, 0x08, 0x38, 0x7E, 0xB8]].tolist() == [0, 2**-9, 2**-6, 1, 448, -1]
    assert np.isnan(result["w"]).sum() == 2
    with pytest.raises(NonFinite, match="tensor 'w' element 127 is NaN or infinite in F8_E4M3"):
        unpacked({"w": Float8()})
    library = pytest.importorskip("ml_dtypes")
    for name, codes in kinds.items():
        values = codes.view(getattr(library, name))
        again = unpacked({"w": values}, None, Policy.ALLOW)["w"]
        np.testing.assert_array_equal(again, values.astype(np.float32))


def test_pytorch_device_tensor_is_copied_without_cupy() -> None:
    """A mock tensor on an MPS device is read through `cpu()` instead of DLPack."""

    class Parameter:
        dtype = "torch.float32"
        device = SimpleNamespace(type="mps")

        def cpu(self) -> np.ndarray[Any, Any]:
            return np.arange(3, dtype=np.float32)

        def __dlpack_device__(self) -> tuple[int, int]:
            return 8, 0

        def __dlpack__(self, **_: object) -> object:
            raise AssertionError("this needs CuPy")

    Parameter.__module__ = "torch.nn.parameter"
    assert unpacked({"w": Parameter()})["w"].tolist() == [0, 1, 2]


def test_the_same_weights_give_the_same_bytes_in_any_order() -> None:
    ones, zeros = np.ones(3, np.float32), np.zeros(2, np.int8)
    assert bytes(unpacked({"a": ones, "b": zeros}).raw) == bytes(unpacked({"b": zeros, "a": ones}).raw)


def test_next_version_reuses_the_buffer_and_produces_a_delta() -> None:
    """The delta reproduces the new version, even where small tensors share a word. Unchanged weights return the same
    object, and a new layout has no base.
    """
    tensors = {
        "w": np.arange(500, dtype=np.float32),
        "a": np.zeros(3, np.int8),
        "b": np.zeros(5, bool),
        "c": np.int8(1),
    }
    last = packed(tensors, None, Policy.REJECT)
    held, memory = last.flat.copy(), last.flat
    later = {**tensors, "w": tensors["w"].copy(), "a": np.array([0, 0, 9], np.int8), "b": np.ones(5, bool)}
    later["w"][[0, 499]] = -1
    repacked = packed(later, None, Policy.REJECT, last)
    assert repacked.flat is memory
    assert repacked.named == packed(later, None, Policy.REJECT).named
    assert repacked.base == last.named
    assert repacked.delta is not None
    flat, size = repacked.delta
    Delta(flat.view(np.uint8)[:size]).apply(held)
    assert held.tobytes() == repacked.flat.tobytes()
    assert packed(later, None, Policy.REJECT, repacked) is repacked
    assert packed({"w": tensors["w"]}, None, Policy.REJECT, repacked).base == b""


@pytest.mark.parametrize("value", [np.nan, np.inf, 1e39])
def test_non_finite_value_is_rejected_with_its_position(value: float) -> None:
    with pytest.raises(NonFinite, match="tensor 'w' element 1 is NaN or infinite in BF16"):
        unpacked({"w": np.array([0, value])}, "bf16")
    assert not np.isfinite(unpacked({"w": np.array([0, value])}, "bf16", Policy.ALLOW)["w"]).all()


@pytest.mark.parametrize(
    ("tensors", "message"),
    [
        ([1], "expected a mapping"),
        ({}, "0 tensors"),
        ({"": np.ones(1)}, "expected a printable name"),
        ({"__metadata__": np.ones(1)}, "is reserved"),
        ({"c": np.ones(1, np.complex64)}, "tensor 'c': complex64"),
        ({"c": np.array(["a"])}, "tensor 'c': <U1"),
        ({"c": object()}, "tensor 'c'"),
    ],
)
def test_invalid_tensor_mapping_is_rejected_with_the_cause(tensors: Any, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        packed(tensors, None, Policy.REJECT)


@pytest.mark.parametrize(
    "description",
    [
        {"w": {"dtype": "F32", "shape": [3], "data_offsets": [0, 8]}},
        {"w": {"dtype": "F32", "shape": [2], "data_offsets": [4, 12]}},
        {"w": {"dtype": "F32", "shape": [-2], "data_offsets": [8, 0]}},
        {"w": 3},
        [],
    ],
)
def test_invalid_or_truncated_safetensors_header_is_rejected(description: Any) -> None:
    text = json.dumps(description).encode()
    raw = struct.pack("<Q", len(text)) + text + bytes(8)
    with pytest.raises(ProtocolError, match="invalid safetensors data"):
        NamedTensors(np.frombuffer(raw, np.uint8))
    with pytest.raises(ProtocolError):
        NamedTensors(np.frombuffer(raw[:9], np.uint8))


def test_versions_compared_on_two_threads_give_the_same_delta(monkeypatch: pytest.MonkeyPatch) -> None:
    """The size threshold for threading is lowered to zero. The delta equals the one that `delta_of` computes
    directly.
    """
    rng = np.random.default_rng(5)
    sizes = ((0, 3001, np.int32), (1, 777, np.uint8), (2, 778, np.uint8), (3, 5001, np.int16), (4, 999, np.uint8))
    weights = {f"{index}": rng.integers(0, 99, size, kind) for index, size, kind in sizes}
    before = packed(weights, None, Policy.REJECT)
    base = before.flat.copy()
    changed = {name: array + (rng.random(array.size) < 0.1).astype(array.dtype) for name, array in weights.items()}
    monkeypatch.setattr(contents, "BESIDE_FROM", 0)
    version = packed(changed, None, Policy.REJECT, before)
    direct = delta_of(base, version.flat)
    assert version.delta is not None
    assert direct is not None
    assert version.delta[0].tobytes() == direct[0].tobytes()
    assert version.named == packed(changed, None, Policy.REJECT).named


def test_a_version_that_is_mostly_new_has_no_delta() -> None:
    rng = np.random.default_rng(5)
    before = packed({"w": rng.standard_normal(1 << 20, np.float32)}, None, Policy.REJECT)
    weights = {"w": rng.standard_normal(1 << 20, np.float32)}
    version = packed(weights, None, Policy.REJECT, before)
    assert version.delta is None
    assert version.named == packed(weights, None, Policy.REJECT).named
