"""Finds the warnings about a script's training loop, which no example or tutorial may cause."""

from __future__ import annotations

import re

_WARNING = re.compile(r"^.*(?:is not bit-identical|uses \.grad before step\(\)).*$", re.MULTILINE)


def loop_warnings(output: str) -> list[str]:
    return _WARNING.findall(output)
