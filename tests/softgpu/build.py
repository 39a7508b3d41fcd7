"""Compiles the device and the kernels into shared libraries, and caches them."""

from __future__ import annotations

import fcntl
import functools
import hashlib
import importlib.util
import os
import re
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

HERE = Path(__file__).resolve().parent
NATIVE = HERE / "native"
CACHE = Path(os.environ.get("SOFTGPU_CACHE") or HERE.parents[1] / "build" / "softgpu")
# PTX wraps integers and reinterprets memory, and it fuses a multiplication with an addition only where it says so.
_FLAGS = ("-shared", "-fPIC", "-march=native", "-fno-strict-aliasing", "-fwrapv", "-ffp-contract=off", f"-I{NATIVE}")
_HOST_DEFINES = """
#define __device_builtin__
#define __host__
#define __device__
#define __align__(n) __attribute__((aligned(n)))
#define __builtin_align__(n) __align__(n)
"""
"""CUDA's headers include crt/host_defines.h, which their wheel lacks."""

Command = list[str | Path]


def device_library() -> Path:
    def prepare(directory: Path) -> Command:
        (directory / "crt").mkdir()
        (directory / "crt" / "host_defines.h").write_text(_HOST_DEFINES)
        # Without -Bsymbolic, a call from one entry point to another could reach a real CUDA library.
        options = ["-std=c++17", "-O2", "-ftree-vectorize", "-fno-semantic-interposition", "-Wl,-Bsymbolic"]
        return ["g++", *options, f"-DCUDA_VERSION={version}", f"-I{directory}", f"-I{headers}", NATIVE / "device.cpp"]

    headers, version = _cuda_headers()
    return _cached(f"device {version}".encode(), prepare)


def kernel_library(ptx: bytes) -> Path:
    def prepare(directory: Path) -> Command:
        from tests.softgpu.ptx.module import to_c

        (directory / "module.c").write_text(to_c(ptx.decode()))
        return ["gcc", "-O1", "-w", "-fno-math-errno", "-frounding-math", "-Wl,-Bsymbolic", directory / "module.c"]

    return _cached(ptx, prepare)


def _cuda_headers() -> tuple[Path, int]:
    """Return the directory of CUDA's headers, and their version. The layout of some structures depends on it."""
    for package in ("nvidia.cu13", "nvidia.cuda_runtime"):
        spec = importlib.util.find_spec("nvidia") and importlib.util.find_spec(package)
        if spec and spec.submodule_search_locations:
            headers = Path(spec.submodule_search_locations[0], "include")
            (version,) = re.findall(r"#define CUDART_VERSION +(\d+)", (headers / "cuda_runtime_api.h").read_text())
            return headers, int(version)
    raise ModuleNotFoundError("the software device needs the headers of CUDA's runtime; `make softgpu` installs them")


@functools.cache
def _sources() -> bytes:
    """Return a digest of everything that a library depends on, including the processor's features."""
    digest = hashlib.sha256()
    for path in (Path(__file__), *sorted(NATIVE.iterdir()), *sorted(HERE.glob("ptx/*.py"))):
        digest.update(path.read_bytes())
    with open("/proc/cpuinfo", "rb") as processor:
        digest.update(next((line for line in processor if line.startswith(b"flags")), b""))
    return digest.digest()


def _cached(key: bytes, prepare: Callable[[Path], Command]) -> Path:
    """Return the library for `key`. If it is missing, `prepare(directory)` returns the command that compiles it."""
    library = CACHE / f"{hashlib.sha256(_sources() + key).hexdigest()[:32]}.so"
    if library.exists():
        return library
    CACHE.mkdir(parents=True, exist_ok=True)
    with library.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # The workers of a job need the same kernels at the same time.
        if not library.exists():
            with tempfile.TemporaryDirectory(dir=CACHE) as directory:
                output = Path(directory, "library.so")
                subprocess.run([*prepare(Path(directory)), *_FLAGS, "-lm", "-o", output], check=True)
                output.replace(library)
    return library
