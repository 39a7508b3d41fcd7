"""Loads the optional C extension. Every function in it has a NumPy equivalent that gives bit-identical results.

    if kernels.native is not None:
        kernels.native.some_loop(values, out)

Read `kernels.native` at each call, because tests replace it. The binary's file name contains a hash of the C sources,
so an outdated binary is never loaded.

`build.py` compiles the extension. `kernels.h` and `module.c` provide the shared helpers. The loops are in `codecs.c`,
`sums.c`, `optimizers.c` and `rows.c`.
"""

from __future__ import annotations

import importlib.util
import os
from typing import Any

from paramserver.numerics.kernels.build import DIRECTORY, binary_name
from paramserver.numerics.kernels.build import VARIABLE as VARIABLE

CHOICES = ("auto", "numpy", "baseline", "avx2", "avx512")
"""The valid values of PARAMSERVER_KERNELS. Naming an instruction set only sets an upper limit. If the CPU does not
support that set, a lower one is used.
"""
_BUILD = "install a C compiler and Python's headers, then run `python -m paramserver.wire.kernels`"


def load(choice: str) -> tuple[Any, str]:
    """Return `(extension, "")`, or `(None, reason)` if it cannot be loaded.

    The reason is empty if `choice` is "numpy".
    """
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
    """Return the extension's instruction set ("baseline", "avx2" or "avx512"), or "numpy" if it is not loaded."""
    return "numpy" if native is None else str(native.selected())
