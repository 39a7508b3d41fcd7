"""Locates the Python environment that has PyTorch and torchft."""

from __future__ import annotations

import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]
PYTHON = ROOT / ".venv-torchft/bin/python"
INSTALL = "make install-torchft"
NAMES = ("torch", "torchft", "opentelemetry-sdk")


def check() -> None:
    """Exit with the install command if the environment does not exist."""
    if not PYTHON.exists():
        raise SystemExit(f"these parts need PyTorch and torchft in a separate environment: {INSTALL}")


def versions() -> dict[str, str]:
    code = f"from importlib import metadata; print(*(metadata.version(one) for one in {NAMES}))"
    ran = subprocess.run([str(PYTHON), "-c", code], capture_output=True, text=True, check=True)
    return dict(zip(NAMES, ran.stdout.split(), strict=True))
