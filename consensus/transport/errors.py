"""Errors raised by the transport between nodes."""

from __future__ import annotations


class TransportError(Exception):
    """The base class of all errors in this module."""


class BadFrame(TransportError):
    """A received frame is invalid or too large. The message names the field and the expected value."""


class IntroductionRefused(TransportError):
    """Another member rejects this node, for example because its cluster, data directory or arithmetic differs.

    Retrying does not help. The message tells the operator the cause and the fix.
    """


class FolderReplaced(IntroductionRefused):
    """The other members have a different data directory on record for this node ID.

    This node's directory was wiped or replaced.
    """


class FolderOutdated(IntroductionRefused):
    """A member has seen a later state of this data directory, so acknowledged entries are missing.

    The directory was replaced by an older copy, or the newest part of its log was lost.
    """
