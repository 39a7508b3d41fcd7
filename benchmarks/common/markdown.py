"""Formats tables and source lines for the documentation. A missing value is shown as a dash, never as zero."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

from benchmarks.common.machine import PACKAGES
from benchmarks.common.targets import number

IDLE_CORES = 0.3


def grid(head: Sequence[str], rows: Iterable[Sequence[Any]]) -> list[str]:
    """Return the lines of a Markdown table."""
    lines = ["| " + " | ".join(head) + " |", "|" + "---|" * len(head)]
    return lines + ["| " + " | ".join(_cell(cell) for cell in row) + " |" for row in rows]


def _cell(value: Any) -> str:
    return number(value) if isinstance(value, int | float) or value is None else str(value)


def source(result: dict[str, Any]) -> str:
    """Return the line that names a result's command, paramserver version, processor and other systems."""
    machine, versions = result["machine"], result["versions"] | result.get("peers", {})
    others = "".join(f", {name} {version}" for name, version in versions.items() if name not in ("python", *PACKAGES))
    command = re.sub(r" --out \S+", "", result["command"])
    command = re.sub(r"(?<= )[0-9a-f]{8}(?= )", "COMMIT", command)  # Only the changelog names the commits of releases.
    measured = f"paramserver {versions['paramserver']}, {machine['cpu']}, {machine['cores']} cores"
    return f"Source: `{command}` ({measured}{others}).{disturbance([result])}"


def disturbance(results: Iterable[dict[str, Any]]) -> str:
    """Return a warning, after a space, if other programs used the machine while a result was measured."""
    busy = max(result["machine"].get("busy_cores", 0) for result in results)
    return f" **Other programs used {busy:.1f} of these cores, which distorts the times.**" if busy > IDLE_CORES else ""


def sourced(lines: Iterable[str], result: dict[str, Any]) -> str:
    """Return `lines` as one block, followed by the measurements that are missing and by the source line."""
    missing = [
        f"Not measured: {what} ({why.strip().splitlines()[0]})." for what, why in result.get("missing", {}).items()
    ]
    return "\n".join([*lines, "", *missing, source(result)])
