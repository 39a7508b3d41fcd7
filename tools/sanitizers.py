"""Runs the tests of the C extension with many more cases, on a build with AddressSanitizer and UBSan.

    python -m tools.sanitizers [PYTEST-ARGUMENTS]

The build goes into a temporary copy of the package, so the working tree keeps its own binary.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from paramserver.numerics.kernels import build

ROOT = Path(__file__).resolve().parents[1]
FLAGS = ("-O1", "-g", "-fsanitize=address,undefined,float-cast-overflow", "-fno-sanitize-recover=all")
CASES = 400


def main() -> int:
    query = [os.environ.get("CC") or "cc", "-print-file-name=libasan.so"]
    runtime = subprocess.run(query, capture_output=True, text=True, check=True).stdout.strip()
    if not Path(runtime).is_absolute():
        sys.exit("the compiler has no libasan.so; install it, or set CC to a GCC that has it")
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory)
        for name in ("paramserver", "tests", "tools", "benchmarks"):
            shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
        shutil.copy(ROOT / "pyproject.toml", copy)
        build.compile_to(copy / build.DIRECTORY.relative_to(ROOT) / build.binary_name(), FLAGS)
        environment = {
            "KERNEL_CASES": str(CASES),
            **os.environ,
            "PYTHONPATH": directory,
            "LD_PRELOAD": runtime,
            "ASAN_OPTIONS": "detect_leaks=0",  # Python does not free everything at exit
            "PYTHONMALLOC": "malloc",
        }
        # With pytest's default capture, a sanitizer's report would be lost when it ends the process.
        command = [
            sys.executable,
            "-m",
            "pytest",
            "--capture=sys",
            "--timeout=0",
            "tests/unit/numerics/kernels",
            *sys.argv[1:],
        ]
        return subprocess.run(command, cwd=copy, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
