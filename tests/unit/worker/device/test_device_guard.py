"""Tests how `guarded` classifies CuPy errors as out of memory, device failure or unrelated."""

from __future__ import annotations

import re

import pytest

from paramserver import errors
from paramserver.worker.device.guard import guarded


class CUDARuntimeError(RuntimeError):
    """These classes are mocks of CuPy's errors. `test_gpu.py` checks that CuPy has the names that `guarded` expects."""

    __module__ = "cupy_backends.cuda.api.runtime"

    def __init__(self, status: int) -> None:
        super().__init__(f"cudaError{status}")
        self.status = status


class OutOfMemoryError(MemoryError):
    __module__ = "cupy.cuda.memory"


class CompileException(Exception):
    __module__ = "cupy.cuda.compiler"


def library_error(name: str, kind: str, text: str, status: int) -> Exception:
    """Build the error that CuPy raises for a CUDA library such as cuBLAS. Each library has its own status codes."""
    error_class = type(kind, (RuntimeError,), {"__module__": f"cupy_backends.cuda.libs.{name}", "status": status})
    error: Exception = error_class(text)
    return error


@pytest.mark.parametrize(
    "error",
    [
        OutOfMemoryError(10, 20),
        CUDARuntimeError(2),
        library_error("cublas", "CUBLASError", "CUBLAS_STATUS_ALLOC_FAILED", 3),
        library_error("cusolver", "CUSOLVERError", "CUSOLVER_STATUS_ALLOC_FAILED", 2),
        library_error("curand", "CURANDError", "CURAND_STATUS_ALLOCATION_FAILED", 102),
        library_error("cusparse", "CuSparseError", "CUSPARSE_STATUS_INSUFFICIENT_RESOURCES", 11),
        library_error("nvrtc", "NVRTCError", "NVRTC_ERROR_OUT_OF_MEMORY (1)", 1),
    ],
    ids=repr,
)
def test_out_of_memory_errors_are_retryable(error: Exception) -> None:
    with pytest.raises(errors.DeviceOutOfMemory, match="computing: ") as caught, guarded("computing"):
        raise error
    assert caught.value.retryable
    assert caught.value.code == "RESOURCE_EXHAUSTED"
    assert caught.value.__cause__ is error


@pytest.mark.parametrize(
    ("error", "hint"),
    [
        (CUDARuntimeError(700), "restart it"),
        (library_error("cublas", "CUBLASError", "CUBLAS_STATUS_EXECUTION_FAILED", 13), "restart it"),
        (library_error("nvrtc", "NVRTCError", "NVRTC_ERROR_PROGRAM_CREATION_FAILURE (2)", 2), "could not compile"),
        (CompileException("kernel.cu(1): error\n" * 10_000), "could not compile"),
        (CUDARuntimeError(35), "update NVIDIA's driver"),
        (CUDARuntimeError(100), "CUDA_VISIBLE_DEVICES"),
        (
            ImportError('Failure finding "libcublasLt.so.12": No such file'),
            r"pip install 'paramserver\[gpu(-cuda13)?\]'",
        ),
        (RuntimeError('Failure finding "libnvrtc.so.12": No such file'), r"pip install 'paramserver\[gpu(-cuda13)?\]'"),
        (RuntimeError("Failed to find CUDA headers. Please install"), r"pip install 'paramserver\[gpu(-cuda13)?\]'"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_other_cupy_errors_are_fatal_with_a_specific_hint(error: Exception, hint: str) -> None:
    """Each becomes a one-line, non-retryable DeviceFailed. The hint fits the cause, because a restart cannot fix an
    installation.
    """
    with pytest.raises(errors.DeviceFailed, match="computing: ") as caught, guarded("computing"):
        raise error
    assert type(caught.value) is errors.DeviceFailed
    assert not caught.value.retryable
    assert re.search(hint, caught.value.hint)
    assert len(str(caught.value)) < 1000
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    "error",
    [
        MemoryError(),
        TypeError("x"),
        ImportError("No module named 'mine'"),
        errors.InvalidArgument("x"),
        KeyboardInterrupt(),
    ],
)
def test_unrelated_errors_propagate_unchanged(error: BaseException) -> None:
    with pytest.raises(type(error)) as raised, guarded("computing"):
        raise error
    assert raised.value is error
