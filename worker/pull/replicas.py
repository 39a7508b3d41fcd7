"""Chooses the replica that serves each pull request.

Any replica gives the right result, because all copies of a version are bit-identical. One `ReplicaChooser` serves all
pulls of a client, on the client's event loop. It tracks the outstanding bytes and recent failures of each server.

A server that failed recently is avoided for a limited time, unless the group's other servers have also failed or were
already tried. A silent server is avoided until it has responded to a probe. Equally good servers take turns, so the
choice involves no randomness.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.net.zones import zone_problems

SILENCE_FIRST_S = 0.25
SILENCE_MOST_S = 2.0
"""The limits on how long a server may be silent before the pull tries another.

The timeout doubles each time it expires, and shrinks by 10% after each success. The client therefore abandons one hung
server quickly, but does not duplicate every request when the entire cluster is slow.
"""
REST_FIRST_S = 0.1
REST_MOST_S = 2.0
"""The limits on how long a failed server is avoided. The time doubles with each consecutive failure."""


class PullPolicy(StrEnum):
    """How to choose among the replicas that have not failed recently."""

    LEAST_OUTSTANDING = "least_outstanding"
    """Prefer replicas on this machine, and then the replica with the fewest bytes left to send to this client."""
    ROUND_ROBIN = "round_robin"
    """Choose the least recently used replica."""
    NEAREST = "nearest"
    """Prefer replicas in this client's zone, and then choose as `LEAST_OUTSTANDING` does."""
    LEADER = "leader"
    """Choose the group's leader, which is the first replica to have a new version."""


@dataclass(slots=True)
class _Server:
    outstanding: int = 0
    turn: int = 0
    """When this server was last chosen, counted in calls to `choose`. It is 0 if the server was never chosen."""
    failures: int = 0
    rests_until_s: float = 0.0
    not_before_s: float = 0.0
    """The earliest time for another request, if the server rejected a request and asked for a delay."""
    probe: asyncio.Task[None] | None = None
    """While the server is silent, the request that waits for its next sign of life."""
    probed_s: float = 0.0


class ReplicaChooser:
    """Chooses replicas according to a `PullPolicy`.

    `zone` is this client's zone, and `zones()` maps server addresses to their zones. `now_s` is a monotonic clock.
    `first` breaks the initial tie, so that clients that start together do not all choose the same server.
    """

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
        self.now_s = now_s
        self._first = first
        self._turns = 0
        self._silence_s = SILENCE_FIRST_S
        self._servers: dict[str, _Server] = {}

    def choose(self, candidates: Sequence[str], *, leader: str = "", eager: bool = False) -> str:
        """Choose an address from the non-empty `candidates`. `leader` is the group's leader, if it is known.

        With `eager`, the leader wins among equally near servers, because it is the first to have a new version.
        """
        options = self.preferred(candidates, leader=leader, eager=eager)
        order = {one: (place + self._first) % len(options) for place, one in enumerate(options)}
        busy = self.outstanding if self.policy is not PullPolicy.ROUND_ROBIN else lambda _: 0
        chosen = min(options, key=lambda one: (busy(one), self._of(one).turn, order[one]))
        self._turns += 1
        self._of(chosen).turn = self._turns
        return chosen

    def preferred(self, candidates: Sequence[str], *, leader: str = "", eager: bool = False) -> Sequence[str]:
        """Return the candidates among which `choose` decides by load alone."""
        well = self.healthy(candidates)
        if not well:
            return [min(candidates, key=lambda one: (self._of(one).probe is not None, self._of(one).rests_until_s))]
        match self.policy:
            case PullPolicy.ROUND_ROBIN:
                return well
            case PullPolicy.LEADER if leader in well:
                return [leader]
            case PullPolicy.NEAREST:
                zones = self._zones()
                well = [one for one in well if zones.get(one) == self._zone] or well
        well = [one for one in well if one in self.on_this_host] or well
        return [leader] if eager and leader in well else well

    def healthy(self, candidates: Iterable[str]) -> list[str]:
        """Return the candidates that have not failed recently, and are not silent."""
        now_s = self.now_s()
        return [one for one in candidates if self._of(one).rests_until_s <= now_s and self._of(one).probe is None]

    def has_local_follower(self, candidates: Iterable[str], leader: str) -> bool:
        """Return whether a pull would use a healthy replica on this machine while the leader is elsewhere."""
        if leader in self.on_this_host or self.policy in (PullPolicy.ROUND_ROBIN, PullPolicy.LEADER):
            return False
        return any(one in self.on_this_host for one in self.healthy(candidates))

    # --- request outcomes

    def count_requested(self, address: str, bytes_: int) -> None:
        self._of(address).outstanding += bytes_

    def count_arrived(self, address: str, bytes_: int) -> None:
        """Record that this many requested bytes have arrived or were abandoned."""
        self._of(address).outstanding -= bytes_

    def note_success(self, address: str) -> None:
        server = self._of(address)
        server.failures, server.rests_until_s = 0, 0.0
        self._silence_s = max(SILENCE_FIRST_S, self._silence_s * 0.9)

    def note_silence(self, address: str) -> None:
        """Record that the server sent nothing for `silence_s`."""
        self._silence_s = min(SILENCE_MOST_S, self._silence_s * 2)
        self.note_failure(address)

    def watch(self, address: str, probe: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Avoid a silent server until `probe()` has ended. No call then has to lose its time to test the server."""
        server = self._of(address)

        def ended(_: asyncio.Task[None]) -> None:
            server.probe = None

        if server.probe is None:
            server.probe, server.probed_s = asyncio.create_task(probe(), name="probe of a silent server"), self.now_s()
            server.probe.add_done_callback(ended)

    def silent_s(self, address: str) -> float:
        """Return for how long the server has not responded to its probe, or 0 if it is not silent."""
        server = self._of(address)
        return 0.0 if server.probe is None else self.now_s() - server.probed_s

    @property
    def silence_s(self) -> float:
        """How long to wait for a server's next block while there are others to ask."""
        return self._silence_s

    def note_failure(self, address: str, at_least_s: float = 0.0) -> None:
        """Record a failed request, and avoid the server for a while. `at_least_s` is the delay that it requested."""
        server = self._of(address)
        rest_s = min(REST_MOST_S, max(at_least_s, REST_FIRST_S * 2.0**server.failures))
        server.failures = min(server.failures + 1, 16)
        server.rests_until_s = self.now_s() + rest_s
        server.not_before_s = self.now_s() + at_least_s

    def pause_s(self, address: str) -> float:
        """Return the remaining seconds of the delay that the server requested."""
        return max(0.0, self._of(address).not_before_s - self.now_s())

    def outstanding(self, address: str) -> int:
        """Return the number of bytes that were requested from the server and have not arrived."""
        return self._of(address).outstanding

    def _of(self, address: str) -> _Server:
        # Entries are never removed. That is acceptable, because there is at most one for each server that the cluster
        # has ever had.
        return self._servers.setdefault(address, _Server())


def checked_policy(policy: str, zone: str) -> PullPolicy:
    """Return the named policy. Raises InvalidArgument if the policy or the zone is invalid."""
    if zone and (problems := list(zone_problems("zone", zone))):
        raise InvalidArgument(listed(problems))
    try:
        known = PullPolicy(policy)
    except ValueError:
        raise InvalidArgument(f"pull_policy {policy!r}", f"expected one of {', '.join(PullPolicy)}") from None
    if known is PullPolicy.NEAREST and not zone:
        raise InvalidArgument(
            "pull_policy 'nearest' without a zone", "pass zone=..., the --zone label of the nearby servers"
        )
    return known
