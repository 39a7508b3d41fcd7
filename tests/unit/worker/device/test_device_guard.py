"""What of CuPy's errors is lack of memory, what is the end of the device, and what is none of its own."""

from __future__ import annotations

import re

import pytest

from paramserver.worker import errors
from paramserver.worker.device.guard import guarded
from tests.unit.worker.device.standin.world import CUDARuntimeError, OutOfMemoryError


class CompileException(Exception):
    __module__ = "cupy.cuda.compiler"


def of_library(name: str, kind: str, text: str, status: int) -> Exception:
    """As CuPy raises what cuBLAS and its like answer; each counts its errors in its own way."""
    made = type(kind, (RuntimeError,), {"__module__": f"cupy_backends.cuda.libs.{name}", "status": status})
    error: Exception = made(text)
    return error


@pytest.mark.parametrize(
    "error",
    [
        OutOfMemoryError(10, 20),
        CUDARuntimeError(2),
        of_library("cublas", "CUBLASError", "CUBLAS_STATUS_ALLOC_FAILED", 3),
        of_library("cusolver", "CUSOLVERError", "CUSOLVER_STATUS_ALLOC_FAILED", 2),
        of_library("curand", "CURANDError", "CURAND_STATUS_ALLOCATION_FAILED", 102),
        of_library("cusparse", "CuSparseError", "CUSPARSE_STATUS_INSUFFICIENT_RESOURCES", 11),
        of_library("nvrtc", "NVRTCError", "NVRTC_ERROR_OUT_OF_MEMORY (1)", 1),
    ],
    ids=repr,
)
def test_lack_of_memory_may_be_tried_again(error: Exception) -> None:
    with pytest.raises(errors.DeviceOutOfMemory, match="computing: ") as refused, guarded("computing"):
        raise error
    assert refused.value.retryable
    assert refused.value.code == "RESOURCE_EXHAUSTED"
    assert refused.value.__cause__ is error


@pytest.mark.parametrize(
    ("error", "hint"),
    [
        (CUDARuntimeError(700), "restart it"),
        (of_library("cublas", "CUBLASError", "CUBLAS_STATUS_EXECUTION_FAILED", 13), "restart it"),
        (of_library("nvrtc", "NVRTCError", "NVRTC_ERROR_PROGRAM_CREATION_FAILURE (2)", 2), "could not compile"),
        (CompileException("kernel.cu(1): error\n" * 10_000), "could not compile"),
        (CUDARuntimeError(35), "update NVIDIA's driver"),
        (CUDARuntimeError(100), "CUDA_VISIBLE_DEVICES"),
        (ImportError('Failure finding "libcublasLt.so.12": No such file'), r"pip install 'paramserver\[gpu\]'"),
        (RuntimeError('Failure finding "libnvrtc.so.12": No such file'), r"pip install 'paramserver\[gpu\]'"),
        (RuntimeError("Failed to find CUDA headers. Please install"), r"pip install 'paramserver\[gpu\]'"),
    ],
    ids=lambda one: type(one).__name__,
)
def test_all_else_of_cupy_is_the_end_and_says_of_what(error: Exception, hint: str) -> None:
    """Starting the process again is no help where the installation lacks something."""
    with pytest.raises(errors.DeviceFailed, match="computing: ") as refused, guarded("computing"):
        raise error
    assert type(refused.value) is errors.DeviceFailed
    assert not refused.value.retryable
    assert re.search(hint, refused.value.hint)
    assert len(str(refused.value)) < 1000
    assert "\n" not in str(refused.value)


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
def test_errors_of_others_stay_what_they_are(error: BaseException) -> None:
    with pytest.raises(type(error)) as raised, guarded("computing"):
        raise error
    assert raised.value is error
