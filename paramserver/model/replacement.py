"""Defines which existing model a load may replace (M5 replacing-is-deleting)."""

from __future__ import annotations

from enum import IntEnum


class Replacement(IntEnum):
    """The models that a load may replace. The numbers are sent to servers and stored in logs."""

    UNSTATED = 0
    """A request of release 0.12.0 means `OWN` if its sender holds a rank, and `UNUSED` otherwise. A log entry replaces
    any model.
    """
    UNUSED = 1
    """A model that holds nothing but initial values, and in which no worker has ever claimed a rank."""
    OWN = 2
    """A synchronous model without tables that has made no step since it was created or loaded, and in which the caller
    holds a rank. The adapters replace the initial weights in this way.
    """
    UNHELD = 3
    """A model in which no worker holds a rank."""
    ANY = 4

    @property
    def deletes(self) -> bool:
        """Whether the load can destroy training, and so needs the rights of a deletion."""
        return self in (Replacement.UNHELD, Replacement.ANY)
