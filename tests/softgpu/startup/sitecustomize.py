"""Makes CuPy find the software device in every Python process that has this directory on its PYTHONPATH.

A process that never imports CuPy, such as a server, loads nothing else.
"""

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder

ROOT = os.path.abspath(os.path.join(__file__, "../../../.."))
BINDINGS = (
    "cuda.bindings.cyruntime",
    "cuda.bindings.cydriver",
    "nvmath.bindings.cycublas",
    "nvmath.bindings.cycurand",
    "nvmath.bindings.cycusparse",
)


class Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, _target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in BINDINGS else None
        if spec and spec.origin:
            if ROOT not in sys.path:
                sys.path.append(ROOT)
            from tests.softgpu.bindings import Loader

            spec.loader = Loader(name, spec.origin)
        return spec


sys.meta_path.insert(0, Finder())
