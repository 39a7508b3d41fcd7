"""Describes the machine, the package versions and the command that produced a result."""

from __future__ import annotations

import sys

from paramserver.lab.machine import PACKAGES, machine, versions

__all__ = ["PACKAGES", "command", "machine", "versions"]


def command(module: str) -> str:
    return " ".join(["python", "-m", f"benchmarks.{module}", *sys.argv[1:]])
