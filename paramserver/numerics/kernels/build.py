"""Compiles every C file of this directory into one extension module.

The build hook and the Makefile run this file before the package is installed, so it uses only the standard library.
The module uses Python's stable ABI, so one binary serves every Python from 3.14 on.
"""

from __future__ import annotations

import hashlib
import os
import shlex
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path

DIRECTORY = Path(__file__).resolve().parent
VARIABLE = "PARAMSERVER_KERNELS"
FLAGS = (
    "-std=gnu11",
    "-O3",
    "-fPIC",
    "-shared",
    "-fvisibility=hidden",
    "-Wall",
    "-Werror=implicit-function-declaration",
    # These flags make the compiler round after every operation, as NumPy does. The build ignores CFLAGS, which could
    # override them.
    "-fno-fast-math",
    "-ffp-contract=off",
    # These flags do not change any result. They let the compiler vectorize loops with square roots and conditions.
    "-fno-math-errno",
    "-fno-trapping-math",
    "-fopenmp-simd",
)


class BuildError(Exception):
    """The compiler is missing or failed."""


def binary_name() -> str:
    """Return the file name of the extension for the current sources, flags and platform."""
    state = hashlib.sha256(" ".join(FLAGS).encode())
    for source in sorted(DIRECTORY.glob("[!.]*.[ch]")):
        state.update(source.name.encode() + b"\0" + source.read_bytes())
    return f"_native-{state.hexdigest()[:16]}-{_platform()}.so"


def _platform() -> str:
    return f"{sys.platform}-{os.uname().machine}"


def compile_to(target: Path, extra_flags: Sequence[str] = ()) -> None:
    """Compile with $CC, or with `cc` if it is not set, and create `target` atomically. Raises `BuildError`."""
    sources = sorted(DIRECTORY.glob("[!.]*.c"))
    tables = " ".join(f"TABLE({source.stem})" for source in sources)
    partial = target.with_name(f".{target.name}.{os.getpid()}.so")
    command = [*shlex.split(os.environ.get("CC") or "cc"), *FLAGS, *extra_flags, f"-DTABLES={tables}"]
    command += [f"-I{sysconfig.get_path('include')}", *map(str, sources), "-o", str(partial), "-lm"]
    if sys.platform == "darwin":
        command += ["-undefined", "dynamic_lookup"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
        if done.returncode:
            raise BuildError(f"{command[0]} exited with code {done.returncode}\n{done.stderr}".strip())
        sys.stderr.write(done.stderr)
        partial.replace(target)
    except OSError as error:
        raise BuildError(str(error)) from None


def build(directory: Path = DIRECTORY, *, force: bool = False) -> Path | None:
    """Build the extension in `directory` unless it is up to date, and return its path.

    A successful build deletes older binaries. A failed build prints a warning and returns None.
    """
    target = directory / binary_name()
    if target.exists() and not force:
        return target
    try:
        compile_to(target)
    except BuildError as error:
        print(
            f"warning: paramserver's C extension was not built: {error}\n"
            "warning: paramserver will use NumPy, which gives the same results more slowly. "
            "The extension needs a C compiler and Python's headers (on Debian: gcc and python3-dev).",
            file=sys.stderr,
        )
        return None
    for older in directory.glob(f"_native-*-{_platform()}.so"):
        if older != target:
            older.unlink(missing_ok=True)
    return target


def main(*, force: bool = False) -> int:
    if force or not (DIRECTORY / binary_name()).exists():
        print("compiling the C extension ...", flush=True)
    return 0 if build(force=force) else 1


if __name__ == "__main__":
    sys.exit(main())
