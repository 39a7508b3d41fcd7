"""Translates CuPy and CUDA errors into the client's exceptions.

CuPy raises many exception types, from its memory pool, the CUDA runtime and driver, libraries such as cuBLAS, and the
compiler. `guarded` distinguishes three cases:

- If memory ran out, it raises DeviceOutOfMemory. The device still works.
- If the installation is broken, it raises DeviceFailed with a repair hint.
- For any other device error, it also raises DeviceFailed. CUDA keeps a kernel's error until the process exits, so no
  later result is valid.

This module does not import CuPy. It recognizes CuPy's exceptions by their module names.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from paramserver.errors import DeviceFailed, DeviceOutOfMemory
from paramserver.worker.device.installation import install_hint, installed

_MODULES = frozenset({"cupy", "cupyx", "cupy_backends"})
_OF_CUDA = frozenset({"CUDARuntimeError", "CUDADriverError"})
_MEMORY = 2
"""The value of cudaErrorMemoryAllocation and CUDA_ERROR_OUT_OF_MEMORY. It also covers page-locked host memory."""
_MEMORY_NAMES = re.compile(r"_ALLOC(ATION)?_FAILED|_OUT_OF_MEMORY|_INSUFFICIENT_RESOURCES")
"""Matches out-of-memory messages of cuBLAS, cuSOLVER, cuSPARSE, cuFFT, cuRAND and NVRTC, whose status codes differ."""
_COMPILER = frozenset({"CompileException", "NVCCException", "JitifyException", "NVRTCError"})
_MISSING = re.compile(r"\blib(cu|nv)\w+\.so|Failed to find CUDA headers")
"""Matches errors about a missing part of CUDA. CuPy reports these with built-in exception types: ImportError if cuBLAS
is missing, and RuntimeError if NVRTC or the headers are missing.
"""
_OLD_DRIVER = frozenset({35, 36, 222, 804})
"""The CUDA status codes of a driver that is missing, or older than CuPy or its libraries."""
REPAIRS = {
    803: "restart the machine, or reload the driver's kernel module: the driver was updated while in use",
    209: "install a CuPy that was built for this GPU",  # cudaErrorNoKernelImageForDevice
    100: "check nvidia-smi and CUDA_VISIBLE_DEVICES: no GPU is visible",  # cudaErrorNoDevice
    101: "check nvidia-smi and CUDA_VISIBLE_DEVICES: no GPU has this number",  # cudaErrorInvalidDevice
}
"""A repair hint for each other CUDA status code that indicates a problem with the machine's setup."""
_CAUSE_CHARACTERS = 500


def of_device(error: BaseException) -> bool:
    """Return whether CuPy raised the error, or the error reports a missing CUDA library."""
    return _of_cupy(error) or _lacks_library(error)


def _of_cupy(error: BaseException) -> bool:
    return type(error).__module__.partition(".")[0] in _MODULES


def _lacks_library(error: BaseException) -> bool:
    return isinstance(error, ImportError | RuntimeError) and not _of_cupy(error) and bool(_MISSING.search(str(error)))


def in_a_line(error: BaseException) -> str:
    """Format the error as one short line. Compiler errors can have thousands of lines, and CuPy adds separators."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip(" =")]
    text = " ".join(lines) or "no reason given"
    return f"{type(error).__name__}: {text if len(text) <= _CAUSE_CHARACTERS else text[:_CAUSE_CHARACTERS] + ' ...'}"


def repair(error: BaseException) -> str | None:
    """Return a hint on how to repair the installation, or None if the error has another cause."""
    if isinstance(error, ImportError) or _lacks_library(error):
        return libraries_hint()
    kind = type(error).__name__
    if kind in _COMPILER:
        if "--gpu-architecture" in str(error) and (hint := installed().hint_for_old_gpu()):
            return f"CUDA 13 does not support a V100 or an older GPU: {hint}"
        return f"CuPy could not compile a kernel, so {libraries_hint()}"
    status = getattr(error, "status", 0) if kind in _OF_CUDA else 0
    if status in _OLD_DRIVER:
        mixture = installed().mixture()
        return f"install or update NVIDIA's driver{f', or change the packages: {mixture}' if mixture else ''}"
    return REPAIRS.get(status)


def libraries_hint() -> str:
    return f"complete CuPy's installation: {install_hint()}"


@contextmanager
def guarded(what: str) -> Iterator[None]:
    """Translate device errors into DeviceOutOfMemory or DeviceFailed. `what` names the operation in the message, for
    example "computing the gradient".
    """
    try:
        yield
    except Exception as error:
        if not of_device(error):
            raise
        cause = f"{what}: {in_a_line(error)}"
        if _lacks_memory(error):
            raise DeviceOutOfMemory(
                cause, "the device still works: free some of its memory, or use a smaller batch"
            ) from error
        raise DeviceFailed(
            cause,
            repair(error)
            or "CUDA errors persist until the process exits: restart it, and it resumes with its rank and step",
        ) from error


def _lacks_memory(error: Exception) -> bool:
    if type(error).__name__ in _OF_CUDA:
        return getattr(error, "status", None) == _MEMORY
    return isinstance(error, MemoryError) or _MEMORY_NAMES.search(str(error)) is not None
