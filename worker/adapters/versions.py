"""Rejects a framework that is too old, with one error at import. Newer versions than we have tested are allowed."""

from __future__ import annotations

import importlib
import re

OLDEST = {"torch": "2.9", "transformers": "5.19", "accelerate": "1.15", "lightning": "2.6"}
"""The same lower limits as in the extras of pyproject.toml."""


def release(version: str) -> tuple[int, ...]:
    """Return the major and the minor number of a version such as "2.10.0a0+cpu"."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


def require(feature: str, *packages: str) -> None:
    """Raise ImportError if a package is missing, or older than its entry in `OLDEST`."""
    for package in packages:
        found, needed = str(getattr(importlib.import_module(package), "__version__", "")), OLDEST[package]
        if found and release(found) < release(needed):
            raise ImportError(
                f"{feature} needs {package} {needed} or later, but {found} is installed; "
                f"upgrade it with: pip install '{package}>={needed}'"
            )
