"""The types, names and operand lists of PTX, and their equivalents in C."""

from __future__ import annotations

import re
from typing import NamedTuple

INTEGER_TYPES = {kind + width for kind in "bus" for width in ("8", "16", "32", "64")}
TYPES = {"pred", "bf16", "f16", "f32", "f64", "f16x2", "bf16x2", *INTEGER_TYPES}
_DECLARATION = re.compile(r"\.(\w+)\s+([\w$%]+)\s*(?:\[(\d*)\])?\s*(?:=\s*(.*))?$", re.DOTALL)


def groups(pattern: str, text: str) -> tuple[str, ...]:
    """Return the groups of a pattern that must match at the start of `text`. A group that is absent is empty."""
    if not (match := re.match(pattern, text, re.DOTALL)):
        raise NotImplementedError(f"unknown PTX: {text}")
    return match.groups("")


def bits(kind: str) -> int:
    """Return the width of a register of this type."""
    if kind == "pred":
        return 8
    return 32 if kind.endswith("x2") else int(kind.lstrip("bfsu"))


def is_float(kind: str) -> bool:
    return kind.startswith(("f", "bf"))


def c_type(kind: str) -> str:
    """Return the C type in which values of this type are computed."""
    return {"pred": "u8", "bf16": "f32"}.get(kind) or kind.replace("b", "u")


def c_name(name: str) -> str:
    return "v_" + name.replace("%", "R").replace("$", "S")


def split(text: str) -> list[str]:
    """Split a list at the commas that are outside brackets."""
    return [part.strip() for part in re.findall(r"(?:[{\[(][^}\])]*[}\])]|[^,])+", text) if part.strip()]


class Variable(NamedTuple):
    name: str
    kind: str
    elements: int
    initial: str

    @classmethod
    def parse(cls, text: str) -> Variable:
        if not (match := _DECLARATION.search(re.sub(r"\.ptr|\.global|\.align\s+\d+", "", text).strip())):
            raise NotImplementedError(f"unknown PTX declaration: {text}")
        kind, name, elements, initial = match.groups("")
        return cls(name, kind, int(elements or 1), initial)

    @property
    def size(self) -> int:
        return bits(self.kind) // 8 * self.elements
