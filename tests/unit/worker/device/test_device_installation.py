"""Hints name the extra that fits the driver and the installed packages, and never add a second CuPy."""

from __future__ import annotations

import itertools
import re
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver import errors
from paramserver.worker import device as devices
from paramserver.worker.device import guard, installation
from paramserver.worker.device.installation import Installation

CUDA12, CUDA13 = "pip install 'paramserver[gpu]'", "pip install 'paramserver[gpu-cuda13]'"
CUPY12, CUPY13 = ("cupy-cuda12x",), ("cupy-cuda13x",)


@pytest.mark.parametrize(
    ("found", "hint"),
    [
        (Installation(12), CUDA12),
        (Installation(13), CUDA13),
        (Installation(14), CUDA13),
        (Installation(13, torch=12), CUDA12),
        (Installation(None, torch=13), CUDA13),
        (Installation(13, cupy=CUPY12), CUDA12),
        (Installation(None, cupy=CUPY13), CUDA13),
        (Installation(13, 13, CUPY12), f"pip uninstall cupy-cuda12x, and then {CUDA13}"),
        (Installation(12, None, CUPY13), f"pip uninstall cupy-cuda13x, and then {CUDA12}"),
        (Installation(12, 13, CUPY12), f"install a build of PyTorch for CUDA 12, and {CUDA12}"),
        (Installation(13, 13, CUPY12 + CUPY13), f"pip uninstall cupy-cuda12x cupy-cuda13x, and then {CUDA13}"),
        (Installation(11), "update NVIDIA's driver, which supports only CUDA 11"),
        (Installation(), f"{CUDA13} if nvidia-smi reports CUDA 13 or later, and otherwise {CUDA12}"),
    ],
    ids=str,
)
def test_the_hint_fits_the_machine(found: Installation, hint: str) -> None:
    assert found.hint() == hint


def test_following_any_hint_leaves_one_cupy_that_the_driver_supports() -> None:
    versions = (None, 11, 12, 13, 14)
    packages = [
        (),
        CUPY12,
        CUPY13,
        ("cupy",),
        ("cupy-cuda11x",),
        ("cupy-rocm-7-0",),
        CUPY12 + CUPY13,
        ("cupy", *CUPY13),
    ]
    for driver, torch, cupy in itertools.product(versions, versions, packages):
        hint = Installation(driver, torch, cupy).hint()
        removed = " ".join(re.findall(r"pip uninstall ([^,]+),", hint)).split()
        for command, added, version in ((CUDA12, CUPY12, 12), (CUDA13, CUPY13, 13)):
            if command in hint:
                assert set(cupy) - set(removed) <= set(added), hint
                assert driver is None or version <= driver, hint


@pytest.mark.parametrize(
    ("found", "compiler", "mixture"),
    [
        (Installation(13, 13, CUPY13), 13, "^$"),
        (Installation(13, 12, CUPY12), 12, "^$"),
        (Installation(None, None, ("cupy",)), 13, "^$"),
        (Installation(13, 13, CUPY12), 13, "PyTorch uses CUDA 13, CuPy uses CUDA 12, .*; pip uninstall cupy-cuda12x"),
        (Installation(12, None, CUPY12), 13, r"\(NVRTC\) uses CUDA 13, .*; remove the libraries of CUDA 13"),
        (
            Installation(12, 13),
            None,
            "the driver supports CUDA 12; update .* or install a build of PyTorch for CUDA 12",
        ),
        (Installation(13, None, CUPY12 + CUPY13), 13, "cupy-cuda12x and cupy-cuda13x overwrite each other"),
    ],
    ids=str,
)
def test_mixed_versions_are_described(found: Installation, compiler: int | None, mixture: str) -> None:
    assert re.search(mixture, found.mixture(compiler))


def test_errors_read_the_driver_and_the_packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The environment has a driver and PyTorch for CUDA 13, and a broken CuPy for CUDA 12."""
    (tmp_path / "driver.c").write_text("int cuDriverGetVersion(int *version) { *version = 13020; return 0; }")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", "driver.so", "driver.c"], cwd=tmp_path, check=True)
    for name in ("torch", "cupy_cuda12x", "cupy_xarray"):
        (tmp_path / f"{name}-1.dist-info").mkdir()
        (tmp_path / f"{name}-1.dist-info/METADATA").write_text(f"Name: {name}\nVersion: 1\n")
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch/version.py").write_text("debug = False\ncuda: Optional[str] = '13.0'\nhip = None\n")
    monkeypatch.setattr(installation, "DRIVER_LIBRARY", str(tmp_path / "driver.so"))
    monkeypatch.setattr(sys, "path", [str(tmp_path), *(one for one in sys.path if "-packages" not in one)])
    monkeypatch.setitem(sys.modules, "cupy", None)
    assert installation.installed() == Installation(13, 13, CUPY12)
    hint = f"pip uninstall cupy-cuda12x, and then {CUDA13}"
    assert hint in str(guard.repair(ImportError("libcublas.so.12")))
    with pytest.raises(errors.InvalidArgument, match=re.escape(hint)):
        devices.get("cupy")


@pytest.mark.parametrize(
    ("found", "ending"),
    [
        (Installation(13, None, CUPY13), f"older GPU: pip uninstall cupy-cuda13x, and then {CUDA12}"),
        (Installation(13, 13, CUPY12), f"older GPU: install a build of PyTorch for CUDA 12, and {CUDA12}"),
        (Installation(12, None, CUPY12), f"complete CuPy's installation: {CUDA12}"),
    ],
)
def test_a_gpu_that_cuda_13_cannot_compile_for_is_sent_to_cuda_12(monkeypatch, found, ending):
    """Driver 580 reports CUDA 13 on a V100, whose architecture NVRTC 13 rejects."""
    for module in (guard, installation):
        monkeypatch.setattr(module, "installed", lambda: found)
    error = type("CompileException", (Exception,), {})("nvrtc: error: invalid value for --gpu-architecture (-arch)")
    assert guard.repair(error).endswith(ending)
