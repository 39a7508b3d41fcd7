"""The metadata with which a call asks to be served by a closed cluster (I7 closed-until-opened)."""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from typing import Any

from paramserver.net.identity import Metadata

ACCESS_METADATA_KEY = "paramserver-access-bin"


class Access(Enum):
    WORKER = b""
    """The call is served once the cluster is open."""
    OPERATOR = b"operator"
    """The call is always served."""
    RESTORE = b"restore"
    """The call is served only while the cluster is closed, so that it cannot replace what workers have trained."""

    def metadata(self) -> Metadata:
        return ((ACCESS_METADATA_KEY, self.value),) if self.value else ()


def access_in(metadata: Iterable[Any] | None) -> Access:
    """Return the access that a call asks for. An unknown value counts as a worker's."""
    raw = next((value for key, value in metadata or () if key == ACCESS_METADATA_KEY), b"")
    return next((access for access in Access if access.value == raw), Access.WORKER)
