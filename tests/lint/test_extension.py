"""How the C extension is built and loaded: never stale, optional, and without contracted arithmetic."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.numerics import kernels
from paramserver.numerics.kernels import build

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A source directory with the extension module but no kernels, so that it compiles quickly."""
    for name in ("module.c", "kernels.h"):
        shutil.copy(build.DIRECTORY / name, tmp_path)
    monkeypatch.setattr(build, "DIRECTORY", tmp_path)
    monkeypatch.setattr(kernels, "DIRECTORY", tmp_path)
    return tmp_path


def test_stale_binary_is_never_loaded(sources: Path) -> None:
    """After a header changes, the loader rejects the existing binary. A rebuild replaces it and loads."""
    assert "is not built" in kernels.load("auto")[1]
    first = build.build(sources)
    assert kernels.load("baseline")[0].selected() == "baseline"
    with (sources / "kernels.h").open("a") as header:
        header.write("/* changed */\n")
    module, problem = kernels.load("auto")
    assert module is None
    assert "does not match its sources" in problem
    second = build.build(sources)
    assert first != second
    assert list(sources.glob("*.so")) == [second]
    assert kernels.load("auto")[0] is not None


def test_a_binary_that_cannot_be_loaded_falls_back(sources: Path) -> None:
    (sources / build.binary_name()).write_bytes(b"not a library")
    module, problem = kernels.load("auto")
    assert module is None
    assert "cannot be loaded" in problem


def test_kernel_setting_accepts_numpy_and_reports_unknown_values() -> None:
    assert kernels.load("numpy") == (None, "")
    assert "set it to one of auto, numpy" in kernels.load("off")[1]


@pytest.mark.parametrize("compiler", ["false", "no-such-compiler"])
def test_a_wheel_is_pure_python_without_a_compiler(compiler: str, tmp_path: Path) -> None:
    """With a failing or missing compiler, the build prints a warning and produces a wheel without the extension."""
    command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path)]
    environment = {**os.environ, "CC": compiler, build.VARIABLE: ""}
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True)
    assert "C extension was not built" in result.stderr
    (wheel,) = tmp_path.glob("*-py3-none-any.whl")
    assert b"kernels/_native-" not in wheel.read_bytes()


def instructions(binary: Path) -> set[str]:
    command = ["objdump", "-d", "--no-show-raw-insn", str(binary)]
    return set(re.findall(r":\t(\w+)", subprocess.run(command, capture_output=True, text=True, check=True).stdout))


@pytest.mark.skipif(not shutil.which("objdump"), reason="needs objdump")
def test_the_binary_has_no_approximate_arithmetic() -> None:
    """The disassembly has square root instructions, but no reciprocal approximation."""
    used = instructions(build.DIRECTORY / build.binary_name())
    assert used & {"vsqrtps", "fsqrt"}, "the loops are not vectorized"
    assert [instruction for instruction in used if re.match(r"v?(f?rcp|f?rsqrt|frecp)", instruction)] == []


@pytest.mark.skipif(not shutil.which("objdump"), reason="needs objdump")
def test_the_compiler_fuses_no_multiply_add(sources: Path) -> None:
    """Only `subnormal.h` asks for a fused multiply-add, and the build creates none in any instruction set."""
    files = Path(build.__file__).parent.glob("*.[ch]")
    assert [path.name for path in files if re.search(r"fmaf?\(|fn?m(add|sub)", path.read_text())] == ["subnormal.h"]
    (sources / "probe.c").write_text(
        '#include "kernels.h"\n'
        "VECTORIZED(float, probe, (float a, float b, float c), (a, b, c)) { return a * b + c; }\n"
        "float (*volatile kept)(float, float, float) = probe;\n"
        "PyMethodDef probe_methods[] = {{NULL}};\n"
    )
    used = instructions(build.build(sources))
    assert used & {"vmulss", "fmul"}
    assert [instruction for instruction in used if re.match(r"v?fn?m(add|sub|la|ls)", instruction)] == []
