"""Recovers from an error's text what servers before 0.11.0 did not send in a field.

No other module may match the text of a server's error (A5 errors-are-data). Clients before 0.11.0 match the same
phrases, so servers must keep them. `test_conditions.py` checks that.
"""

from __future__ import annotations

import re

from paramserver.common.conditions import Condition

_PHRASES: tuple[tuple[str, str, Condition], ...] = (
    ("CONFLICT", "is being saved", Condition.PINNED),
    ("CONFLICT", "models are being saved", Condition.TOO_MANY_PINS),
    ("CONFLICT", "is being loaded", Condition.LOADING),
    ("NOT_READY", "is being loaded", Condition.LOADING),
    ("CONFLICT", "of the learning rate is under way", Condition.RATE_UNDER_WAY),
    ("GONE", "not since step", Condition.CHANGES_GONE),
    ("CONFLICT", "the ranks disagree", Condition.RANKS_DISAGREE),
    ("CONFLICT", "an older version", Condition.OLDER_SERVER),
    ("INVALID", "received replace", Condition.OLDER_SERVER),
    ("INVALID", "keyword argument 'members'", Condition.OLDER_SERVER),
    ("QUORUM", "not respond", Condition.NODE_SILENT),
    ("QUORUM", "responds, so it is unknown", Condition.NODE_SILENT),
    ("CONFLICT", "no server responds at", Condition.NOT_STARTED),
    ("NOT_READY", "is starting: it has read", Condition.STARTING),
)
"""The name of a reason, a phrase in the message, and the condition that they stand for."""
_FEATURES = {"(needs|received) replace": "replace", "needs named tables|keyword argument 'members'": "named tables"}
"""Only the features on which a client branches are listed."""


def condition_in(reason: str, message: str) -> str:
    """Return the error's condition, or "" if it has none."""
    return next((condition for one, phrase, condition in _PHRASES if one == reason and phrase in message), "")


def feature_in(message: str) -> str:
    """Return the feature that an OLDER_SERVER error reports as missing, or ""."""
    return next((feature for pattern, feature in _FEATURES.items() if re.search(pattern, message)), "")


def holder_name_in(holder: str) -> str:
    """Return the name within the description of a rank's holder. Servers before 0.9.0 send only the description."""
    return holder.rpartition(" (session ")[0]
