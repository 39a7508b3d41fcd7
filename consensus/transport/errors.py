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
