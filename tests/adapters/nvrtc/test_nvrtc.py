"""NVIDIA's compiler builds the GPU kernels, and their PTX has what bit-identical results rely on. No GPU is needed."""

from __future__ import annotations

import io
import re
from collections import Counter

import pytest
from cupy.cuda import compiler, nvrtc

from paramserver.worker.device import kernels

ARCHITECTURES = {"V100": 70, "T4": 75, "A100": 80, "A10": 86, "L4": 89, "H100": 90, "B200": 100, "RTX5090": 120}
if nvrtc.getVersion() >= (13,):
    del ARCHITECTURES["V100"]  # CUDA 13 does not support it.
CUPY_OPTIONS = ("-ftz=true", "--device-as-default-execution-space")
"""What CuPy adds when it compiles a `RawModule`."""
SIGNATURES = dict.fromkeys(kernels.NAMES, "PPUU") | {"gather": "PPPPPPPfuPu", "scatter": "PPPPPPP", "convert": "UuUPU"}
"""The arguments that the client passes: P is a pointer, U is uint64, u has 32 bits and f is a float."""
PARAMETER_TYPES = {"P": "u64", "U": "u64", "u": "u32", "f": "f32"}

FP16_SUBNORMALS = {"cvt.rn.f32.u16", "cvt.rn.f32.u32", "mul.ftz.f32"}
"""An integer below 1,024 times 2^-24 is exact and is never a subnormal fp32, so flushing to zero changes nothing."""
ALLOWED = {
    "gather": {"add.rn.f32", "mul.rn.f32", "cvt.rn.f32.f64", "setp.eq.ftz.f32", "setp.neu.ftz.f32", *FP16_SUBNORMALS},
    "scatter": {"cvt.f64.f32"},
    "convert": {"cvt.rn.f32.f64", *FP16_SUBNORMALS},
    "decode_fp16": FP16_SUBNORMALS,
}
"""The floating-point instructions that each kernel may use. `setp` compares the scale factor with 1."""
REQUIRED = {
    "gather": {"add.rn.f32", "mul.rn.f32", "cvt.rn.f32.f64"},
    "scatter": {"cvt.f64.f32"},
    "convert": {"cvt.rn.f32.f64"},
}
"""These must not flush subnormal numbers to zero, although CuPy passes -ftz=true."""


def build(source: str, architecture: int, kind: str) -> bytes:
    """Compile to `kind` (ptx or cubin). Any warning other than a deprecation warning fails the test."""
    log = io.StringIO()
    target = f"-arch={'compute' if kind == 'ptx' else 'sm'}_{architecture}"
    options = (*CUPY_OPTIONS, target)
    code, _ = compiler._NVRTCProgram(source, method=kind).compile(options, log)
    assert [line for line in log.getvalue().splitlines() if line.strip("\0 ") and "deprecated" not in line] == []
    return code


def entries(ptx: bytes) -> dict[str, str]:
    """The text of each kernel, by name."""
    return {text.partition("(")[0]: text for text in ptx.decode().split(".visible .entry ")[1:]}


def arithmetic(kernel: str) -> Counter[str]:
    """The floating-point instructions of a kernel, except those that only move bits."""
    instructions = re.findall(r"^\s*(?:@!?%p\d+\s+)?([a-z][\w.]*\.b?f(?:16|32|64)[\w.]*)\s", kernel, re.MULTILINE)
    return Counter(
        instruction for instruction in instructions if not instruction.startswith(("ld.", "st.", "mov.", "selp."))
    )


def problems(ptx: bytes) -> list[str]:
    messages = []
    for name, kernel in entries(ptx).items():
        used = set(arithmetic(kernel))
        messages += [f"{name} uses {instruction}" for instruction in sorted(used - ALLOWED.get(name, set()))]
        messages += [f"{name} lacks {instruction}" for instruction in sorted(REQUIRED.get(name, set()) - used)]
        if any("0f33800000" not in operands for operands in re.findall(r"mul\.ftz\.f32(.*);", kernel)):
            messages.append(f"{name} flushes a product to zero")
        if re.search(r"\.shared|\bbar(rier)?\.|\bshfl\.|\bcall\b", kernel):
            messages.append(f"{name} depends on other threads or functions")
    return messages


@pytest.mark.parametrize("architecture", ARCHITECTURES.values(), ids=ARCHITECTURES)
def test_kernels_compile_with_exact_arithmetic_and_expected_signatures(architecture: int) -> None:
    """For each architecture, the PTX has only allowed floating-point instructions and the declared parameter types."""
    assert build(kernels.SOURCE, architecture, "cubin").startswith(b"\x7fELF")
    ptx = build(kernels.SOURCE, architecture, "ptx")
    assert problems(ptx) == []
    parameters = {name: re.findall(r"\.param \.(\w+)", text.partition(")")[0]) for name, text in entries(ptx).items()}
    assert parameters == {name: [PARAMETER_TYPES[kind] for kind in SIGNATURES[name]] for name in kernels.NAMES}


@pytest.mark.parametrize(
    ("exact", "plain", "problem"),
    [
        (
            "product(__uint_as_float(bits), factor)",
            "__uint_as_float(bits) * factor",
            "gather flushes a product to zero",
        ),
        ("sum(__uint_as_float(flat[offset + i]), ", "(__uint_as_float(flat[offset + i]) + ", "gather uses add.ftz.f32"),
        ("float_of_double(((const", "(float)(((const", "gather uses cvt.rn.ftz.f32.f64"),
        ("= double_of_float(", "= (double)(", "scatter uses cvt.ftz.f64.f32"),
    ],
)
def test_plain_c_arithmetic_is_caught(exact: str, plain: str, problem: str) -> None:
    """Replacing an exact helper with a plain C operator flushes subnormals to zero, and the PTX check reports it."""
    assert kernels.SOURCE.count(exact) == 1
    assert problem in problems(build(kernels.SOURCE.replace(exact, plain), 90, "ptx"))
