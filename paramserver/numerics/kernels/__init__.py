"""The optional C extension. Every function in it has a NumPy reference that gives bit-identical results.

    if kernels.native is not None:
        kernels.native.some_loop(values, out)

Read `kernels.native` at each call, because tests replace it. The binary is named after a hash of its sources, so one
that was built from other sources is never loaded.
"""

from __future__ import annotations

import importlib.util
import os
from typing import Any

from paramserver.numerics.kernels.build import DIRECTORY, binary_name
from paramserver.numerics.kernels.build import VARIABLE as VARIABLE

CHOICES = ("auto", "numpy", "baseline", "avx2", "avx512")
"""Values of the environment variable. An instruction set is an upper limit: the CPU may support less."""
_BUILD = "install a C compiler and Python's headers, then run `python -m paramserver.wire.kernels`"


def load(choice: str) -> tuple[Any, str]:
    """Return the extension, or None and the reason. The reason is empty if NumPy was requested."""
    if choice == "numpy":
        return None, ""
    if choice not in CHOICES:
        return None, f"{VARIABLE} is {choice!r}; set it to one of {', '.join(CHOICES)}"
    try:
        path = DIRECTORY / binary_name()
        if not path.exists():
            stale = any(DIRECTORY.glob("_native-*.so"))
            return None, f"the C extension {'does not match its sources' if stale else 'is not built'}; {_BUILD}"
        spec = importlib.util.spec_from_file_location(f"{__name__}._native", path)
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
    except (ImportError, OSError) as error:
        return None, f"the C extension cannot be loaded ({error}); {_BUILD}"
    module.select(choice)
    return module, ""


native, problem = load(os.environ.get(VARIABLE) or "auto")


def in_use() -> str:
    """What this process computes with: numpy, or the instruction set of the extension (baseline, avx2 or avx512)."""
    return "numpy" if native is None else str(native.selected())
