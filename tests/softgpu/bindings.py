"""Connects the unmodified CuPy to the software device.

CuPy 14.3 calls CUDA through the C function tables that the Cython modules of cuda-bindings and nvmath-python export.
`Loader` points each entry of such a table to the function of the same name in native/device.cpp.
"""

from __future__ import annotations

import ctypes
import functools
import sys
import traceback
from importlib.machinery import ExtensionFileLoader
from types import ModuleType
from typing import Any

from tests.softgpu import build

_NOT_SUPPORTED = {"cyruntime": 801, "cydriver": 801, "cycublas": 15, "cycurand": 999, "cycusparse": 10}
"""For each module, the status of a function that the device lacks."""
_REPLACED_LIBRARIES = ("cublas", "curand", "cusparse")

_POINTER = ctypes.c_void_p
_capsule_name = ctypes.PYFUNCTYPE(_POINTER, ctypes.py_object)(("PyCapsule_GetName", ctypes.pythonapi))
_new_capsule = ctypes.PYFUNCTYPE(ctypes.py_object, _POINTER, _POINTER, _POINTER)(("PyCapsule_New", ctypes.pythonapi))
_kept_alive: list[Any] = []
"""A new capsule holds only the addresses of its function and of the old capsule's name."""


@ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_char_p, _POINTER)
def _compile_module(ptx: bytes, path_buffer: int) -> int:
    try:
        path = bytes(build.kernel_library(ptx)) + b"\0"
    except Exception:  # An exception cannot cross the C code, which reports invalid PTX instead.
        traceback.print_exc()
        return 1
    ctypes.memmove(path_buffer, path, len(path))
    return 0


@functools.cache
def device() -> ctypes.CDLL:
    """Load the device into this process."""
    library = ctypes.CDLL(str(build.device_library()))
    _POINTER.in_dll(library, "softgpu_compile").value = ctypes.cast(_compile_module, _POINTER).value
    return library


def _report_missing(name: str, status: int) -> int:
    print(f"softgpu: {name} is not implemented", file=sys.stderr)
    return status


def _skip_replaced_libraries() -> None:
    """CuPy would otherwise look for the libraries that the device replaces, which are not installed."""
    from cuda import pathfinder

    load = pathfinder.load_nvidia_dynamic_lib
    pathfinder.load_nvidia_dynamic_lib = lambda name: None if name in _REPLACED_LIBRARIES else load(name)


class Loader(ExtensionFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        short_name = self.name.rpartition(".")[2]
        if short_name == "cyruntime":
            _skip_replaced_libraries()
        table = module.__pyx_capi__
        for name in [name for name in table if name.startswith("cu")]:
            function = getattr(device(), name, None)
            if function is None:
                missing = functools.partial(_report_missing, name, _NOT_SUPPORTED[short_name])
                function = ctypes.CFUNCTYPE(ctypes.c_int)(missing)
            _kept_alive.append((table[name], function))
            table[name] = _new_capsule(ctypes.cast(function, _POINTER), _capsule_name(table[name]), None)
