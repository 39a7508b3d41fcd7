"""The rules for names of models, tensors and tables."""

import unicodedata
from collections.abc import Iterator

from paramserver.common.errors import Problem, shown

NAME_CHARACTERS_MAX = 200
"""Of a model or a tensor."""


def composed(name: str) -> str:
    """The form in which names are compared. Unicode writes "é" as one letter or as two: file systems, keyboards and
    editors differ, and nobody sees it."""
    return name if name.isascii() else unicodedata.normalize("NFC", name)


def name_problems(field: str, name: str) -> Iterator[Problem]:
    """Names are shown in terminals and pages and may become file names of exports: printable, not path-like."""
    if not name:
        yield Problem(field, "a name", "an empty name")
    elif len(name) > NAME_CHARACTERS_MAX:
        yield Problem(field, f"at most {NAME_CHARACTERS_MAX} characters", f"{len(name)} characters")
    elif not name.isprintable() or name != name.strip():
        yield Problem(field, "printable characters, no space at the ends", shown(name))
    elif "/" in name or "\\" in name or name.startswith((".", "~")):
        yield Problem(field, "no path: no / or \\, no . or ~ at the start", shown(name))
