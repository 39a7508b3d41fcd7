"""Defines `Condition`, which tells apart the errors that share a `Reason` but that a client handles differently.

A server sends the name in `ErrorDetail.condition`, so the names must never change.
"""

from __future__ import annotations

from enum import StrEnum


class Condition(StrEnum):
    PINNED = "PINNED"
    """Another client holds the model's pin."""
    TOO_MANY_PINS = "TOO_MANY_PINS"
    """The cluster has reached its limit of pins."""
    LOADING = "LOADING"
    """A checkpoint is being loaded under the model's name."""
    RATE_UNDER_WAY = "RATE_UNDER_WAY"
    """An earlier change of the learning rate is not in effect yet."""
    CHANGES_GONE = "CHANGES_GONE"
    """A table no longer knows which rows have changed since the requested step."""
    TABLE_FULL = "TABLE_FULL"
    """A table has no room for the new keys of a step."""
    RANKS_DISAGREE = "RANKS_DISAGREE"
    """Two ranks sent different settings for one step."""
    OLDER_SERVER = "OLDER_SERVER"
    """Some server may lack a feature that the request needs."""
    NODE_SILENT = "NODE_SILENT"
    """A change of the cluster needs a node that does not respond."""
    NOT_STARTED = "NOT_STARTED"
    """No server responds at the address of a node to add."""
    STARTING = "STARTING"
    """The server is still reading its log."""
    RESTARTED = "RESTARTED"
    """The replica has had no leader since it started, so it has not applied the end of its log."""
    ONE_SIDED_TLS = "ONE_SIDED_TLS"
    """Only one side of a connection uses TLS. Clients find this condition and the next one themselves."""
    UNTRUSTED_PEER = "UNTRUSTED_PEER"
    """One side of a connection rejects the other's certificate."""


BUSY = frozenset({Condition.PINNED, Condition.TOO_MANY_PINS, Condition.LOADING})
"""The conditions that end when another client has finished its save or load."""
