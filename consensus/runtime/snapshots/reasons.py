"""Name the reasons for which a replica writes a snapshot. The package's docstring shows where each one is detected."""

from __future__ import annotations

from enum import Enum


class SnapshotReason(Enum):
    """Each value completes the log message that announces the snapshot."""

    LOG_GREW = "the log has grown since the last snapshot"
    STATE_SHRANK = "the state is much smaller than the last snapshot"
    SPACE_NEEDED = "the node needs the space of the log"
    LONG_CATCH_UP = "a follower would catch up sooner from a snapshot than from the log"
    TOO_OLD_TO_SEND = "a follower would need a long log after the last snapshot"
    PEER_ASKED = "a follower has asked for a newer snapshot"
    UNREADABLE = "the last snapshot is unreadable"
    OWNER_ASKED = "the group's owner has asked for it"
