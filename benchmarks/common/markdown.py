"""Parts of the documentation's tables.

Invariant: what a result does not have is a dash, never a zero. Must not know: what is measured.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

from benchmarks.common.machine import PACKAGES
from benchmarks.common.targets import number


def grid(head: Sequence[str], rows: Iterable[Sequence[Any]]) -> list[str]:
    """A table's lines."""
    lines = ["| " + " | ".join(head) + " |", "|" + "---|" * len(head)]
    return lines + ["| " + " | ".join(_cell(cell) for cell in row) + " |" for row in rows]


def _cell(value: Any) -> str:
    return number(value) if isinstance(value, int | float) or value is None else str(value)


def provenance(result: dict[str, Any]) -> str:
    """The command and the machine behind a table. Where the command wrote its result says nothing about it."""
    machine, versions = result["machine"], result["versions"] | result.get("peers", {})
    seconds = f", {result['wall_s']} s in all" if "wall_s" in result else ""
    named = ", ".join(f"{name} {version}" for name, version in versions.items() if isinstance(version, str))
    command = re.sub(r" --out \S+", "", result["command"])
    return (
        f"`{command}`{seconds}; {machine['cpu']}, {machine['cores']} cores, {machine['memory_gb']} GB, "
        f"Linux {machine['kernel']}; {named}."
    )


def source(result: dict[str, Any]) -> str:
    """A shorter `provenance`: the command, the processor, and the versions of the other systems."""
    machine, versions = result["machine"], result["versions"] | result.get("peers", {})
    others = "".join(f", {name} {version}" for name, version in versions.items() if name not in ("python", *PACKAGES))
    command = re.sub(r" --out \S+", "", result["command"])
    return f"Source: `{command}` ({machine['cpu']}, {machine['cores']} cores{others})."


def sourced(lines: Iterable[str], result: dict[str, Any]) -> str:
    """A block of the documentation: `lines`, what could not be measured, and the source."""
    missing = [
        f"Not measured: {what} ({why.strip().splitlines()[0]})." for what, why in result.get("missing", {}).items()
    ]
    return "\n".join([*lines, "", *missing, source(result)])
