"""Which models a token for a name pattern covers: matching names, and the internal models that the library keeps
under those names.

Invariant: a suffix alone is not enough. `llama-3.1` belongs to `llama-3` only if it is the kind of model that the
library would create under that name. Must not know: tokens, callers.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from fnmatch import fnmatchcase

from paramserver.common.names import composed
from paramserver.model import companions
from paramserver.model.spec import Mode
from paramserver.model.versions import SEPARATOR, whole_name

INTERNAL = (
    (re.compile(r"0|[1-9][0-9]*"), Mode.ROUNDS),  # DiLoCo's fragments
    (re.compile(r"buffers"), Mode.FIXED),  # the initial buffers of a PyTorch module
    (re.compile(r"lightning"), Mode.FIXED),  # Lightning's collective calls
    (companions.SUFFIX, Mode.FIXED),  # mean gradients and shared state
)
"""The suffix after `NAME.` of each internal model, and the mode of that model."""


def covers(pattern: str, name: str, mode: Mode | None) -> bool:
    """Whether `pattern` covers the model `name`. `mode` is None if the model does not exist."""
    return any(fnmatchcase(owner, composed(pattern)) for owner in _owners(composed(name), mode))


def _owners(name: str, mode: Mode | None) -> Iterator[str]:
    yield name
    if published := name.rpartition(SEPARATOR)[0]:  # NAME@VERSION, NAME@partN and NAME@partN@VERSION
        yield published
        yield whole_name(published)
    owner, _, suffix = name.rpartition(".")
    if owner and any(form.fullmatch(suffix) and mode in (None, expected) for form, expected in INTERNAL):
        yield owner
