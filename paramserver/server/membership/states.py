"""Decides what a server does next, from its data directory and its peers' responses. The functions are pure.

    UNNUMBERED ─┬─> FOUNDING ─┐
                ├─> WAITING  ─┼─> ADMITTED ─> CONNECTED ─> STARTED ─> SERVING
                └─────────────┘

A server with `--members` begins in FOUNDING, and one with `--join` in WAITING. No input is an address, an age or a
number of starts.
"""

from __future__ import annotations

from enum import Enum, auto

from paramserver.consensus.core.dataclass import dataclass


class State(Enum):
    UNNUMBERED = auto()
    """The server has `--join-cluster`, and its directory is empty."""
    FOUNDING = auto()
    """The directory is new, and every other member must confirm it before it may vote."""
    WAITING = auto()
    """The directory is new, and the metadata group must admit it."""
    ADMITTED = auto()
    CONNECTED = auto()
    """The server has had time to connect to its peers."""
    STARTED = auto()
    """Its replicas run."""
    SERVING = auto()
    """It has reported that it is ready."""
    OUTDATED = auto()
    """A peer has once recognized the directory as a copy."""


class Handshakes(Enum):
    """The most important result of the handshakes with the peers."""

    PENDING = auto()
    ACCEPTED = auto()
    """A peer accepts this server, or none rejects it."""
    ALL_ACCEPTED = auto()
    REJECTED = auto()
    HAS_PREDECESSOR = auto()
    """A peer knows another directory under this server's number."""
    INCOMPATIBLE = auto()
    """The metadata leader needs other arithmetic or features."""
    OUTDATED = auto()


class Record(Enum):
    """What the newest known node list says about this directory."""

    CURRENT = auto()
    """It is listed, or may still be."""
    SUPERSEDED = auto()
    """Its number belongs to another directory, or has expired."""
    REMOVED = auto()
    """An operator has removed it."""


class Rival(Enum):
    """Another cluster with the same flags. Only founders with `--members` can create one by accident."""

    NONE = auto()
    IN_USE = auto()
    """It has a leader and a model."""
    EVERYWHERE = auto()
    """All other members of this server's cluster now belong to it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Findings:
    handshakes: Handshakes = Handshakes.PENDING
    record: Record = Record.CURRENT
    rival: Rival = Rival.NONE
    is_unused_founder: bool = False
    """The directory is a founder's, and neither it nor any peer that responds knows of a model."""
    is_stranded: bool = False
    """The directory is from a `cluster init` that should have finished, but has never received anything."""
    is_replaceable_ruin: bool = False
    """Corruption keeps every replica in the directory from running, and a leader exists that can rebuild them."""


class Action(Enum):
    WAIT = auto()
    APPLY = auto()
    """Ask a cluster for a number."""
    FOUND = auto()
    JOIN = auto()
    """Give up founding, and wait to be admitted."""
    CONNECT = auto()
    START = auto()
    ANNOUNCE = auto()
    SET_ASIDE = auto()
    """Keep the directory's files in a subdirectory, and start again empty."""
    RETIRE = auto()
    """Record that the directory is outdated, and exit."""
    EXIT = auto()


def stored_state(*, outdated: bool, activated: bool, joined: bool) -> State:
    """Return the state in which a directory with this identity starts."""
    if outdated:
        return State.OUTDATED
    return State.ADMITTED if activated else State.WAITING if joined else State.FOUNDING


def decide(state: State, found: Findings) -> Action:
    if state is State.UNNUMBERED:
        return Action.APPLY
    if state is State.OUTDATED or found.handshakes is Handshakes.OUTDATED:
        return Action.RETIRE
    if found.record is Record.SUPERSEDED or found.is_stranded or found.is_replaceable_ruin:
        return Action.SET_ASIDE
    if found.rival is Rival.IN_USE and found.is_unused_founder:
        return Action.SET_ASIDE
    if found.rival is Rival.EVERYWHERE or found.handshakes is Handshakes.INCOMPATIBLE:
        return Action.EXIT
    if found.record is Record.REMOVED and state is not State.SERVING:
        return Action.EXIT
    match state, found.handshakes:
        case State.FOUNDING, Handshakes.ALL_ACCEPTED:
            return Action.FOUND
        case State.FOUNDING, Handshakes.HAS_PREDECESSOR:
            return Action.JOIN
        case State.FOUNDING, Handshakes.REJECTED:
            return Action.EXIT
        case State.ADMITTED, _:
            return Action.CONNECT
        case State.CONNECTED, _:
            return Action.START
        case State.STARTED, Handshakes.ACCEPTED | Handshakes.ALL_ACCEPTED:
            return Action.ANNOUNCE
    return Action.WAIT
