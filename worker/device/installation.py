"""Finds which CUDA versions the driver and the installed packages use, and which CuPy fits them.

CuPy has one package per major version of CUDA. They overwrite each other's files, so a hint must never add a second
one. This module imports neither CuPy nor PyTorch, and does not initialize CUDA.

No single extra fits both a CUDA 12 driver and a current PyTorch, so `gpu` is for CUDA 12 and `gpu-cuda13` for CUDA 13.
Moving `gpu` to CUDA 13 would add a second CuPy to existing environments, and would drop older drivers and the V100.
`gpu-cuda13` names NVIDIA's libraries itself, because CuPy's `ctk` extra pins a cuBLAS that conflicts with PyTorch.
"""

from __future__ import annotations

import ctypes
import re
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

DRIVER_LIBRARY = "libcuda.so.1"
COMMANDS = {12: "pip install 'paramserver[gpu]'", 13: "pip install 'paramserver[gpu-cuda13]'"}
"""The command that installs CuPy and its libraries, for each major version of CUDA."""
_CUPY = re.compile(r"(amd-)?cupy(-cuda\d+x?|-rocm[-\d]+)?")


@dataclass(frozen=True, slots=True)
class Installation:
    """The major CUDA versions on this machine. None means that the part is missing or is not built for CUDA.

    `driver` is the newest version that the driver supports. `cupy` has the names of all packages that provide CuPy.
    """

    driver: int | None = None
    torch: int | None = None
    cupy: tuple[str, ...] = ()

    @property
    def cupy_cuda(self) -> int | None:
        """The version in the name of the only CuPy package. A build from source or from conda has none."""
        found = re.fullmatch(r"cupy-cuda(\d\d)[x\d]", self.cupy[0]) if len(self.cupy) == 1 else None
        return int(found[1]) if found else None

    def hint(self) -> str:
        """Return how to get exactly one CuPy, with its libraries, that fits the driver and PyTorch."""
        if self.driver is not None and self.driver < min(COMMANDS):
            return f"update NVIDIA's driver, which supports only CUDA {self.driver}"
        if len(self.cupy) == 1 and self.cupy_cuda is None:
            return f"install CuPy's libraries in the same way as the package {self.cupy[0]}, for example with conda"
        supported = [one for one in COMMANDS if one <= (self.driver or one)]
        wanted = next((one for one in (self.torch, self.cupy_cuda) if one in supported), None)
        if wanted is None and self.driver is None:
            command = f"{COMMANDS[13]} if nvidia-smi reports CUDA 13 or later, and otherwise {COMMANDS[12]}"
        else:
            command = COMMANDS[wanted := wanted or max(supported)]
        if self.cupy and (wanted is None or self.cupy_cuda != wanted):
            command = f"pip uninstall {' '.join(self.cupy)}, and then {command}"
        if self.torch is not None and wanted not in (None, self.torch):
            return f"install a build of PyTorch for CUDA {wanted}, and {command}"
        return command

    def hint_for_old_gpu(self) -> str:
        """Return how to change from CUDA 13 to CUDA 12, or an empty string if no package uses CUDA 13."""
        return replace(self, driver=12).hint() if 13 in (self.cupy_cuda, self.torch) else ""

    def mixture(self, compiler: int | None = None) -> str:
        """Describe the versions and a remedy if they do not fit together, and return an empty string otherwise.

        `compiler` is the major version of the NVRTC library that CuPy has loaded.
        """
        if len(self.cupy) > 1:
            return f"the packages {' and '.join(self.cupy)} overwrite each other; {self.hint()}"
        parts = {"PyTorch": self.torch, "CuPy": self.cupy_cuda, "CuPy's compiler (NVRTC)": compiler}
        used = {part: version for part, version in parts.items() if version is not None}
        too_new = self.driver is not None and any(version > self.driver for version in used.values())
        if len(set(used.values())) <= 1 and not too_new:
            return ""
        versions = [f"{part} uses CUDA {version}" for part, version in used.items()]
        if self.driver is not None:
            versions.append(f"the driver supports CUDA {self.driver}")
        if too_new and not self.cupy:
            remedy = f"update NVIDIA's driver, or install a build of PyTorch for CUDA {self.driver}"
        elif self.torch in (None, self.cupy_cuda) and compiler not in (None, self.cupy_cuda):
            remedy = f"remove the libraries of CUDA {compiler} from this environment, and {self.hint()}"
        else:
            remedy = self.hint()
        return f"{', '.join(versions)}; {remedy}"


def installed() -> Installation:
    """Inspect this machine and this Python environment."""
    from importlib import metadata  # Only errors need this slow import.

    packages = {re.sub(r"[_.]", "-", str(one.name).lower()): one for one in reversed(list(metadata.distributions()))}
    torch = None
    if "torch" in packages:
        with suppress(OSError):
            text = Path(str(packages["torch"].locate_file("torch/version.py"))).read_text()
            torch = next(map(int, re.findall(r"^cuda\b.*= *['\"](\d+)\.", text, re.MULTILINE)), None)
    return Installation(_driver(), torch, tuple(sorted(filter(_CUPY.fullmatch, packages))))


def install_hint() -> str:
    return installed().hint()


def _driver() -> int | None:
    version = ctypes.c_int()
    with suppress(OSError, AttributeError):
        ctypes.CDLL(DRIVER_LIBRARY).cuDriverGetVersion(ctypes.byref(version))
    return version.value // 1000 or None
