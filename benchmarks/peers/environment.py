"""Finds a Python interpreter that has another system's libraries installed."""

from __future__ import annotations

import subprocess
import sys
from functools import cache

from benchmarks.push_pull.trees import ROOT

INSTALL = "make install-peers"


class Unavailable(Exception):
    """A system cannot run on this machine. The message gives the reason or the install command."""


@cache
def interpreter(module: str) -> str:
    """Return the path of an interpreter that can import `module`. Raises `Unavailable` if there is none."""
    for path in (ROOT / ".venv-peers/bin/python", sys.executable, ROOT / ".venv-torch/bin/python"):
        arguments = ["-c", f"import importlib.util as u, sys; sys.exit(u.find_spec({module!r}) is None)"]
        try:
            if subprocess.run([str(path), *arguments], capture_output=True, check=False).returncode == 0:
                return str(path)
        except OSError:
            continue
    raise Unavailable(INSTALL)


@cache
def version(module: str, distribution: str) -> str:
    code = f"from importlib import metadata; print(metadata.version({distribution!r}))"
    command = [interpreter(module), "-c", code]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
