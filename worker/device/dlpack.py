"""Tensors of other libraries by DLPack, in place, also those of bfloat16, for which neither NumPy nor CuPy has a type.

Owns DLPack's structures, as far as the type of an element. Must not know: which tensors are wanted, devices.
"""

from __future__ import annotations

import ctypes
from typing import Any

_BFLOAT, _UNSIGNED = 4, 1
"""Codes of DLPack: kDLBfloat, kDLUInt."""


class _Tensor(ctypes.Structure):
    _fields_ = (
        ("data", ctypes.c_void_p),
        ("device", ctypes.c_int32 * 2),
        ("ndim", ctypes.c_int32),
        ("code", ctypes.c_uint8),
        ("bits", ctypes.c_uint8),
        ("lanes", ctypes.c_uint16),
        ("shape", ctypes.c_void_p),
        ("strides", ctypes.c_void_p),
        ("byte_offset", ctypes.c_uint64),
    )


class _Versioned(ctypes.Structure):
    _fields_ = (
        ("version", ctypes.c_uint32 * 2),
        ("manager", ctypes.c_void_p),
        ("deleter", ctypes.c_void_p),
        ("flags", ctypes.c_uint64),
        ("tensor", _Tensor),
    )


_is_valid = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.py_object, ctypes.c_char_p)(("PyCapsule_IsValid", ctypes.pythonapi))
_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


class DlpackWrapper:
    """What `from_dlpack` of NumPy or CuPy is given in place of `value`: the same tensor, with the bits of bfloat16 as
    uint16. `bfloat16` says afterwards whether it was one."""

    def __init__(self, value: Any) -> None:
        self._value = value
        self.bfloat16 = False

    def __dlpack_device__(self) -> Any:
        return self._value.__dlpack_device__()

    def __dlpack__(self, **options: Any) -> Any:
        if getattr(self._value, "is_neg", bool)():
            # PyTorch exports the memory of such a tensor, which has the opposite sign of its values.
            raise BufferError("Can't export tensors with the negative bit set, use tensor.resolve_neg()")
        capsule = self._value.__dlpack__(**options)
        tensor = _tensor(capsule)
        if tensor is not None and not tensor.data and _has_elements(tensor):
            # NumPy would allocate an uninitialized array in its place.
            raise BufferError("it has elements but exports no memory")
        if tensor is not None and (tensor.code, tensor.bits) == (_BFLOAT, 16):
            self.bfloat16 = True
            tensor.code = _UNSIGNED  # the description was made for this capsule, and goes with it
        return capsule


def _has_elements(tensor: _Tensor) -> bool:
    return not tensor.ndim or all((ctypes.c_int64 * tensor.ndim).from_address(tensor.shape))


def _tensor(capsule: Any) -> _Tensor | None:
    if _is_valid(capsule, b"dltensor"):
        return _Tensor.from_address(_pointer(capsule, b"dltensor"))
    if _is_valid(capsule, b"dltensor_versioned"):
        made: _Tensor = _Versioned.from_address(_pointer(capsule, b"dltensor_versioned")).tensor
        return made
    return None
