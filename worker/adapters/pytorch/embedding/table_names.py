"""Makes errors name the user's tables. The client and the servers know only the stored table that these share."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from paramserver.common.listing import listed
from paramserver.errors import ParameterServerError


@contextlib.contextmanager
def naming_members(modules: Mapping[str, Any]) -> Iterator[None]:
    """Reword an error that quotes a shared table. `modules` has the table modules by their stored names."""
    try:
        yield
    except ParameterServerError as error:
        cause = error.cause
        for name, module in modules.items():
            if len(module._members) > 1:
                quoted = rf"{re.escape(repr(name))}(?! \(which)(?: at key (\d+))?"
                error.cause = re.sub(quoted, partial(_reworded, module._members), error.cause)
        error.args = (str(error).replace(cause, error.cause, 1),)
        raise


def _reworded(members: Sequence[str], found: re.Match[str]) -> str:
    if found[1] is None:
        return f"{found[0]} (which stores {listed(map(repr, members), ', ')})"
    position, key = divmod(int(found[1]), 1 << 32)
    return f"{members[position]!r} at key {key}" if position < len(members) else found[0]
