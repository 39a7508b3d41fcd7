"""Lets NumPy and CuPy import bfloat16 tensors through DLPack without a copy.

Neither library has a bfloat16 type, so this module changes the type in the DLPack struct to uint16.
"""

from __future__ import annotations

import ctypes
from typing import Any

_BFLOAT, _UNSIGNED = 4, 1
"""The DLPack type codes kDLBfloat and kDLUInt."""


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
    """Wraps a tensor for `from_dlpack` of NumPy or CuPy, and presents bfloat16 as uint16.

    After the import, the attribute `bfloat16` is true if the tensor had that type.
    """

    def __init__(self, value: Any) -> None:
        self._value = value
        self.bfloat16 = False

    def __dlpack_device__(self) -> Any:
        return self._value.__dlpack_device__()

    def __dlpack__(self, **options: Any) -> Any:
        if getattr(self._value, "is_neg", bool)():
            # PyTorch negates such a tensor lazily, so its memory holds values with the wrong sign.
            raise BufferError("Can't export tensors with the negative bit set, use tensor.resolve_neg()")
        capsule = self._value.__dlpack__(**options)
        tensor = _tensor(capsule)
        if tensor is not None and not tensor.data and _has_elements(tensor):
            # The tensor has elements, but its data pointer is null. NumPy would import it as an uninitialized array.
            raise BufferError("it has elements but exports no memory")
        if tensor is not None and (tensor.code, tensor.bits) == (_BFLOAT, 16):
            self.bfloat16 = True
            tensor.code = _UNSIGNED  # This is safe, because the struct belongs to this capsule only.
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
