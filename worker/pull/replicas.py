"""Chooses the replica that a pull asks. Any will do: all that have a version have the same bits of it.

Owns, for all pulls of a client, how many bytes are outstanding at each server, and which servers failed lately.
Invariants: a server that failed lately is asked only when all others of the group failed too, or were asked already;
how long it is avoided is bounded; equal servers take turns, so the choice depends on earlier requests and on nothing
else. Must not know: blocks, gRPC. Used on the client's event loop only.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum

from paramserver.common.listing import listed
from paramserver.net.zones import zone_problems
from paramserver.worker.errors import InvalidArgument

SILENCE_FIRST_S = 0.25
SILENCE_MOST_S = 2.0
"""How long a server may send nothing before another one is asked: doubled each time one was too slow, a tenth shorter
each time one was not. So a single server that hangs is given up soon, and a cluster that is slow as a whole is not
asked for everything twice."""
REST_FIRST_S = 0.1
REST_MOST_S = 2.0
"""How long a server is avoided after a failure; doubled with each further one until a pull from it succeeds."""


class PullPolicy(StrEnum):
    """How to choose among the replicas that did not fail lately."""

    LEAST_OUTSTANDING = "least_outstanding"
    """One on this machine, or any if there is none; among these the one with the fewest bytes still to send to this
    client, so that fast ones get more."""
    ROUND_ROBIN = "round_robin"
    """The one that was asked longest ago."""
    NEAREST = "nearest"
    """One in this client's zone, or any if there is none; among these the one with the fewest bytes still to send."""
    LEADER = "leader"
    """The group's leader: for comparisons, and for readers that want a new version as early as possible."""


@dataclass(slots=True)
class _Server:
    outstanding: int = 0
    turn: int = 0
    """The number of the choice that picked it last; 0: never."""
    failures: int = 0
    rests_until_s: float = 0.0
    not_before_s: float = 0.0
    """When it asked to be called again, after it had refused for a limit."""


class ReplicaChooser:
    """`zone`: this client's. `zones()`: address -> zone, of servers that have one. `now_s`: a monotonic clock.
    `first`: which of equal servers is asked first, so that clients that start together do not all ask the same one."""

    def __init__(
        self,
        policy: PullPolicy = PullPolicy.LEAST_OUTSTANDING,
        *,
        now_s: Callable[[], float],
        zone: str = "",
        zones: Callable[[], dict[str, str]] = dict,
        first: int = 0,
    ) -> None:
        self.policy = policy
        self.on_this_host: frozenset[str] = frozenset()
        """The servers that share this client's machine."""
        self._zone = zone
        self._zones = zones
        self._now_s = now_s
        self._first = first
        self._turns = 0
        self._silence_s = SILENCE_FIRST_S
        self._servers: dict[str, _Server] = {}

    def choose(self, candidates: Sequence[str], *, leader: str = "") -> str:
        """Choose one of the addresses, of which there must be at least one. `leader`: the group's, if known."""
        now_s = self._now_s()
        well = [one for one in candidates if self._of(one).rests_until_s <= now_s]
        if not well:
            chosen = min(candidates, key=lambda one: self._of(one).rests_until_s)
        else:
            chosen = self._by_policy(well, leader)
        self._turns += 1
        self._of(chosen).turn = self._turns
        return chosen

    def _by_policy(self, well: Sequence[str], leader: str) -> str:
        order = {one: (place + self._first) % len(well) for place, one in enumerate(well)}
        match self.policy:
            case PullPolicy.ROUND_ROBIN:
                return min(well, key=lambda one: (self._of(one).turn, order[one]))
            case PullPolicy.LEADER if leader in well:
                return leader
            case PullPolicy.NEAREST:
                zones = self._zones()
                well = [one for one in well if zones.get(one) == self._zone] or well
        well = [one for one in well if one in self.on_this_host] or well
        return min(well, key=lambda one: (self._of(one).outstanding, self._of(one).turn, order[one]))

    def has_local_follower(self, candidates: Iterable[str], leader: str) -> bool:
        """Whether a pull would ask a healthy replica on this machine, while the leader is on another."""
        if leader in self.on_this_host or self.policy in (PullPolicy.ROUND_ROBIN, PullPolicy.LEADER):
            return False
        return any(one in self.on_this_host and self._of(one).rests_until_s <= self._now_s() for one in candidates)

    # --- what became of requests

    def count_requested(self, address: str, bytes_: int) -> None:
        self._of(address).outstanding += bytes_

    def count_arrived(self, address: str, bytes_: int) -> None:
        """So many of the requested bytes were received, or will not be."""
        self._of(address).outstanding -= bytes_

    def note_success(self, address: str) -> None:
        server = self._of(address)
        server.failures, server.rests_until_s = 0, 0.0
        self._silence_s = max(SILENCE_FIRST_S, self._silence_s * 0.9)

    def note_silence(self, address: str) -> None:
        """It sent nothing for `silence_s`."""
        self._silence_s = min(SILENCE_MOST_S, self._silence_s * 2)
        self.note_failure(address)

    @property
    def silence_s(self) -> float:
        """How long to wait for a server's next block while there are others to ask."""
        return self._silence_s

    def note_failure(self, address: str, at_least_s: float = 0.0) -> None:
        """It refused, broke off, or was silent: avoid it for a while, and at least for as long as it asked for."""
        server = self._of(address)
        rest_s = min(REST_MOST_S, max(at_least_s, REST_FIRST_S * 2.0**server.failures))
        server.failures = min(server.failures + 1, 16)
        server.rests_until_s = self._now_s() + rest_s
        server.not_before_s = self._now_s() + at_least_s

    def pause_s(self, address: str) -> float:
        """For how much longer it asked not to be called."""
        return max(0.0, self._of(address).not_before_s - self._now_s())

    def outstanding(self, address: str) -> int:
        """Bytes requested from it that were not received yet."""
        return self._of(address).outstanding

    def _of(self, address: str) -> _Server:
        # Bounded by the number of servers that the cluster ever had.
        return self._servers.setdefault(address, _Server())


def checked_policy(policy: str, zone: str) -> PullPolicy:
    """Raises InvalidArgument."""
    if zone and (problems := list(zone_problems("zone", zone))):
        raise InvalidArgument(listed(problems))
    try:
        known = PullPolicy(policy)
    except ValueError:
        raise InvalidArgument(f"pull_policy {policy!r}", f"expected one of {', '.join(PullPolicy)}") from None
    if known is PullPolicy.NEAREST and not zone:
        raise InvalidArgument(
            "pull_policy 'nearest' without a zone", "pass zone=..., the label that near servers have as --zone"
        )
    return known
