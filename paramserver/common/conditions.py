"""Recognizes the server errors that differ from other errors only in their message.

Prefer an error's `reason` and `field`. Released servers set no distinctive field for the conditions below, and released
clients match the same phrases, so the phrases are part of the protocol. `test_conditions.py` freezes them.
"""

from __future__ import annotations

import enum
import re


class Condition(enum.Enum):
    PINNED = "is being saved"
    BUSY = "(is|are) being (saved|loaded)"
    RATE_UNDER_WAY = "of the learning rate is under way"
    CHANGES_GONE = "not since"
    RANKS_DISAGREE = "the ranks disagree"
    OLDER_SERVER = "older version"
    NO_REPLACE = "(needs|received) replace"
    NO_REBALANCE = "^kind"
    NODE_SILENT = "respond"
    NOT_STARTED = "no server responds at"
    ONE_SIDED_TLS = "plain text|uses TLS"
    UNTRUSTED_PEER = r"\bCA\b|certificate|handshake"
    """The last two describe failed connections, whose text may also come from OpenSSL or gRPC."""

    def matches(self, cause: str) -> bool:
        return re.search(self.value, cause) is not None
