"""Run a command in which the real CuPy finds two software devices instead of GPUs.

    python -m tests.softgpu COMMAND...

The command finds the programs of this Python's environment first. Its Python subprocesses find the devices too.
"""

from __future__ import annotations

import os
import platform
import shutil
import sys
from pathlib import Path

from tests.softgpu import build


def environment() -> dict[str, str]:
    def prepended(directory: Path, variable: str) -> str:
        return os.pathsep.join(filter(None, [str(directory), os.environ.get(variable)]))

    return {
        **os.environ,
        "PATH": prepended(Path(sys.executable).parent, "PATH"),
        "PYTHONPATH": prepended(build.HERE / "startup", "PYTHONPATH"),
        "SOFTGPU_ACTIVE": "1",
        "SOFTGPU_CACHE": str(build.CACHE),
        "CUPY_CACHE_DIR": str(build.CACHE / "ptx"),
        "CUPY_COMPILE_WITH_PTX": "1",
        # CUB's kernels are machine code inside CuPy's wheel. Without them, CuPy compiles its own reductions.
        "CUPY_ACCELERATORS": "",
    }


def main(command: list[str]) -> None:
    if not command or command[0] in ("-h", "--help"):
        sys.exit(__doc__)
    if platform.machine() != "x86_64" or not (shutil.which("gcc") and shutil.which("g++")):
        sys.exit("the software device needs Linux on x86-64, and gcc and g++ 12 or later")
    if not shutil.which(command[0], path=environment()["PATH"]):
        sys.exit(f"{command[0]}: command not found")
    build.device_library()  # A failure to compile should not appear inside the command's `import cupy`.
    print("CuPy runs on a software device, not on a GPU. Its speed means nothing.", file=sys.stderr, flush=True)
    os.execvpe(command[0], command, environment())


if __name__ == "__main__":
    main(sys.argv[1:])
