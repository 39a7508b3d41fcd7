"""The build hook: compiles the C extension into a wheel, or in place for an editable install.

Without a working compiler, or with PARAMSERVER_KERNELS=numpy, the wheel is pure Python.
"""

from __future__ import annotations

import os
import runpy
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = "paramserver/numerics/kernels"


class KernelsHook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        builder = runpy.run_path(f"{self.root}/{PACKAGE}/build.py")
        self.scratch = tempfile.TemporaryDirectory()
        if os.environ.get(builder["VARIABLE"]) == "numpy":
            return
        if version == "editable":
            builder["build"]()
        elif binary := builder["build"](Path(self.scratch.name)):
            platform = sysconfig.get_platform().replace("-", "_").replace(".", "_")
            build_data.update(pure_python=False, tag=f"cp314-abi3-{platform}")
            build_data["force_include"][str(binary)] = f"{PACKAGE}/{binary.name}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self.scratch.cleanup()
