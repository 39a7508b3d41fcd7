"""Validates zone labels, which identify a location such as a rack or a data center.

The operator chooses what a label stands for. Machines with the same label count as near each other, and all others
count as far.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from paramserver.common.errors import Problem, shown

CHARACTERS_MAX = 63
_LABEL = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?")


def zone_problems(field: str, zone: str) -> Iterator[Problem]:
    """Yield a problem if `zone` is not a valid label. An empty label is invalid."""
    if not isinstance(zone, str) or len(zone) > CHARACTERS_MAX or not _LABEL.fullmatch(zone):
        expected = f"1 to {CHARACTERS_MAX} letters, digits, '.', '_' or '-', with a letter or digit at both ends"
        yield Problem(field, expected, shown(zone) if isinstance(zone, str) else repr(zone))
