"""The rules for names of models, tensors and tables."""

import unicodedata
from collections.abc import Iterable, Iterator

from paramserver.common.errors import Problem, shown

NAME_CHARACTERS_MAX = 200
"""The maximum length of the name of a model or tensor."""


def composed(name: str) -> str:
    """Return the Unicode normal form (NFC) in which names are compared.

    Unicode can encode "é" as one code point or as two. Both look the same, and file systems, keyboards and editors
    differ in which form they produce.
    """
    return name if name.isascii() else unicodedata.normalize("NFC", name)


def name_problems(field: str, name: str) -> Iterator[Problem]:
    """Yield the problems with a name.

    Names appear in terminals and web pages and may become file names, so they must be printable and must not look like
    paths.
    """
    if not name:
        yield Problem(field, "a name", "an empty name")
    elif len(name) > NAME_CHARACTERS_MAX:
        yield Problem(field, f"at most {NAME_CHARACTERS_MAX} characters", f"{len(name)} characters")
    elif not name.isprintable() or name != name.strip():
        yield Problem(field, "printable characters, no space at the ends", shown(name))
    elif "/" in name or "\\" in name or name.startswith((".", "~")):
        yield Problem(field, "no path: no / or \\, no . or ~ at the start", shown(name))


def full_name(given: str, names: Iterable[str]) -> str:
    """Expand a name such as `user` to `sparse.user`, if exactly one of `names` ends with it."""
    found = [name for name in names if f".{name}".endswith(f".{given}")]
    return found[0] if len(found) == 1 else given
