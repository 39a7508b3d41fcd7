"""The self-test of the software device: CuPy computes what NumPy does, and known mistakes are detected."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import cupy as cp
import numpy as np
import pytest

from tests.softgpu import control
from tests.softgpu.ptx.module import to_c

pytestmark = [pytest.mark.cupy, pytest.mark.softgpu]

EXACT = [
    "a * 3 - 1", "a / (a[0] + 9)", "a.argmax(axis=1)", "a.astype(np.float16)", "xp.sqrt(abs(a))", "a + a[::-1]",
    "abs(a).T.copy()", "xp.maximum(a, 0)", "xp.where(a > 0, a, -a[0])", "a.max(axis=0)", "v.min()", "v[v > 1]",
    "(a * 99).astype(np.int32)", "a[xp.arange(37), abs(i[:, 0]) % 53]", "xp.rint(a * 9)",
    "xp.concatenate([a, a.T.reshape(a.shape)], 1)", "xp.isfinite(a / (i % 5).astype(a.dtype)).all(axis=1)",
]  # fmt: skip
CLOSE = [
    "a @ b", "b.T @ a.T", "a.sum(axis=1)", "xp.exp(a)", "xp.cumsum(abs(v[:99]))", "a @ b[:, 0]", "v.mean()",
    "xp.stack([a, -a]) @ xp.stack([b, b])", "a.std(axis=0)", "xp.log(abs(a) + 1)", "xp.tanh(a)", "xp.sin(a * 9)",
    "(abs(a) + 1) ** a", "xp.linalg.norm(a)", "xp.outer(a[0], a[1])",
]  # fmt: skip
INTEGER = [
    "i // 7", "(i << 3) ^ (i >> 2)", "i % (i[0] | 1)", "i * i", "i.sum()", "i.astype(np.int8)", "xp.cumsum(i)",
    "i.astype(np.uint16).astype(float)", "xp.bincount(abs(i).ravel())", "xp.nonzero(i > 900)[1]", "i.T @ i",
    "i.astype(np.uint64) * 0x9E3779B97F4A7C15 >> 7",
]  # fmt: skip
TOLERANCES = {"float32": 2e-5, "float64": 1e-13, "float16": 2e-2}


def cases(expressions, dtypes, in_ci):
    """Each expression compiles kernels for about a second, so CI takes only the first few, in float32."""
    return [
        pytest.param(expression, dtype, marks=() if dtype == "float32" and at < in_ci else pytest.mark.long)
        for dtype in dtypes
        for at, expression in enumerate(expressions)
    ]


def on_both(expression, dtype):
    random = np.random.default_rng(1)
    shapes = {"a": (37, 53), "b": (53, 29), "v": 20011}
    host = {name: random.standard_normal(shape).astype(dtype) for name, shape in shapes.items()}
    host["i"] = random.integers(-1000, 1000, (37, 53))
    device = {name: cp.asarray(array) for name, array in host.items()}
    with np.errstate(all="ignore"):
        expected = eval(expression, {**host, "xp": np, "np": np})
    found = eval(expression, {**device, "xp": cp, "np": np}).get()
    assert (found.dtype, found.shape) == (expected.dtype, expected.shape)
    return found, expected


@pytest.mark.parametrize(("expression", "dtype"), cases(EXACT, TOLERANCES, 5) + cases(INTEGER, ["float32"], 2))
def test_exact_operations_are_bit_identical_to_numpy(expression, dtype):
    found, expected = on_both(expression, dtype)
    assert found.tobytes() == expected.tobytes()


@pytest.mark.parametrize(("expression", "dtype"), cases(CLOSE, TOLERANCES, 5))
def test_sums_and_approximations_are_close_to_numpy(expression, dtype):
    np.testing.assert_allclose(*on_both(expression, dtype), rtol=TOLERANCES[dtype], atol=TOLERANCES[dtype])


def test_the_kernels_of_cupy_flush_denormals():
    assert (cp.asarray(np.float32([1e-40])) * 2).get()[0] == 0


def test_random_numbers_depend_on_the_seed():
    first, again, other = (cp.random.RandomState(seed).randn(9999, dtype="f").get() for seed in (1, 1, 2))
    assert first.tobytes() == again.tobytes() != other.tobytes()
    assert abs(first.std() - 1) < 0.05


def launch(statement, array):
    cp.RawKernel(f'extern "C" __global__ void kernel(float *p) {{ {statement} }}', "kernel")((1,), (1,), (array,))


@pytest.mark.parametrize(("mode", "expected"), [("rn", 1), ("rz", 1), ("rp", 1 + 2**-23)])
def test_inline_ptx_rounds_in_its_mode(mode, expected):
    array = cp.asarray(np.float32([1, 2**-30]))
    launch(f'asm("add.{mode}.f32 %0, %0, %1;" : "+f"(p[0]) : "f"(p[1]));', array)
    assert array.get()[0] == expected


@pytest.mark.parametrize(
    ("statement", "error"),
    [("p[1 << 28] = 1;", "IllegalAddress"), ("*(float4 *)(p + 1) = make_float4(1, 2, 3, 4);", "MisalignedAddress")],
)
def test_an_invalid_access_is_a_persistent_error(statement, error):
    array = cp.zeros(128, "f")
    launch(statement, array)
    for _ in range(2):
        with pytest.raises(cp.cuda.runtime.CUDARuntimeError, match=error):
            array.get()


def test_a_kernel_cannot_reach_the_other_device():
    array = cp.zeros(128, "f")
    with cp.cuda.Device(1), pytest.raises(cp.cuda.runtime.CUDARuntimeError, match="IllegalAddress"):  # noqa: PT012
        launch("p[0] = 1;", np.uint64(array.data.ptr))
        cp.cuda.Stream.null.synchronize()


def test_the_host_cannot_read_device_memory():
    program = "import ctypes, cupy; array = cupy.zeros(1); ctypes.string_at(array.data.ptr, 4)"
    assert subprocess.run([sys.executable, "-c", program]).returncode == -signal.SIGSEGV


def test_memory_is_limited():
    with pytest.raises(cp.cuda.memory.OutOfMemoryError):
        cp.empty(1 << 40, "f")


@pytest.mark.parametrize("non_blocking", [False, True])
def test_only_a_non_blocking_stream_overtakes_the_null_stream(non_blocking, race_log):
    """Such a stream reads the old value, and that is reported as a race."""
    array = cp.zeros(1, "f")
    array.get()
    launch("p[0] = 1;", array)
    assert array.get(stream=cp.cuda.Stream(non_blocking=non_blocking))[0] == (0 if non_blocking else 1)
    control.settle()
    assert control.count("race") == non_blocking
    assert race_log.read_text() == "kernel writes memory that download reads on another stream\n" * non_blocking
    race_log.write_text("")


RACY_TESTS = """
import cupy
def test_racy():
    array = cupy.zeros(1)
    array.get(stream=cupy.cuda.Stream(non_blocking=True))
def test_innocent():
    cupy.zeros(1).get()
"""


def test_a_race_fails_only_the_test_that_caused_it(tmp_path):
    (tmp_path / "test_it.py").write_text(RACY_TESTS)
    path = os.pathsep.join([os.environ["PYTHONPATH"], str(Path(__file__).parents[3])])
    command = [sys.executable, "-m", "pytest", "-q", "-rE", "-p", "tests.gpu"]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": path}, capture_output=True, text=True)
    assert done.returncode == 1
    assert "a race between streams: memset writes memory that download reads" in done.stdout
    assert [line.split()[1] for line in done.stdout.splitlines() if line.startswith("ERROR ")] == [
        "test_it.py::test_racy"
    ]


def test_an_unknown_instruction_is_rejected():
    with pytest.raises(NotImplementedError, match=r"lacks this PTX instruction: dp4a\.u32\.u32"):
        to_c(".entry kernel() { .reg .b32 %r<2>; dp4a.u32.u32 %r0, %r1, %r1, %r1; }")
