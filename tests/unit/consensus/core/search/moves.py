"""Define the moves of the explorer, and the scopes that limit them.

Trying every order of single messages would not reach a second election. A move is therefore one stimulus, followed by
the undisturbed exchange of messages among some replicas, called the side. All other messages are lost for now, but a
`replay` move can deliver any message that was ever sent.

Example: "elect 2 among (2, 3)" lets replicas 2 and 3 time out, elect replica 2 and commit its first entry, while
replica 1 still believes that it leads.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache
from itertools import combinations, product
from typing import NamedTuple

from paramserver.consensus.core.interface import (
    AppendRequest,
    AppendResponse,
    Configuration,
    Heartbeat,
    HeartbeatResponse,
    MembershipChange,
    ReplicaId,
    Role,
    VoteRequest,
)
from paramserver.consensus.core.raft import RaftConfig
from tests.unit.consensus.core.harness import THREE, Host
from tests.unit.consensus.core.search.group import Group
from tests.unit.consensus.core.search.machine import Input, Machine

TIMEOUT_MS = 1000
MESSAGES_PER_MOVE_MAX = 150

COMPLETE: tuple[type, ...] = ()
"""A move that loses no message within its side."""
UNANNOUNCED = (AppendRequest, Heartbeat)
"""A move that loses the leader's requests. An election then ends before the voters learn who won."""
UNACKNOWLEDGED = (AppendResponse, HeartbeatResponse)
"""A move that loses the responses to the leader. The followers then store entries that do not commit."""


class Move(NamedTuple):
    kind: str
    stimulus: Input | None = None
    side: tuple[ReplicaId, ...] = ()
    lost: tuple[type, ...] = COMPLETE

    def __str__(self) -> str:
        words = [self.kind]
        if self.stimulus is not None:
            words.append(f"({self.stimulus})")
        if self.side:
            words.append(f"among {self.side}")
        if self.lost:
            words.append(f"losing {' and '.join(kind.__name__ for kind in self.lost)}")
        return " ".join(words)


@dataclass(frozen=True, kw_only=True)
class Scope:
    """A finite set of runs: the opening, followed by any sequence of moves within the budget."""

    budget: Mapping[str, int]
    """The maximum number of moves of each kind."""
    opening: tuple[Move, ...] = ()
    configuration: Configuration = THREE
    side_sizes: tuple[int, ...] = (1, 2)
    losses: Mapping[str, tuple[tuple[type, ...], ...]] = field(default_factory=dict)
    """The variants of each kind of move. The default is only `COMPLETE`."""
    changes: tuple[MembershipChange, ...] = ()
    options: Mapping[str, int] = field(default_factory=dict)
    """Fields of `RaftConfig`."""

    def machines(self, protocol: str) -> list[Machine]:
        """Return new machines, on which one timeout ends the trust in a leader and a second one starts a campaign."""
        config = RaftConfig(
            heartbeat_ms=TIMEOUT_MS // 2,  # A leader skips none of such rare heartbeats.
            election_timeout_ms=TIMEOUT_MS,
            election_spread_ms=TIMEOUT_MS,
            place_delay_ms=0,
            recover_after_ms=0,
            **self.options,
        )
        replicas = (*self.configuration.voters, *self.configuration.learners)
        hosts = [Host(one, self.configuration, config=config, random=Highest(), protocol=protocol) for one in replicas]
        return [Machine(host) for host in hosts]


class Highest:
    """A source of randomness that always returns the highest value."""

    def randrange(self, start: int, stop: int) -> int:
        return stop - 1


@cache
def call(replica: ReplicaId, action: str, *arguments: object) -> Input:
    """Return the same input for the same values, so that `CachedGroup` recognizes it."""
    return Input(replica, action, arguments)


def timeout(replica: ReplicaId) -> Input:
    return call(replica, "tick", TIMEOUT_MS, False)


def heartbeat(replica: ReplicaId) -> Input:
    return call(replica, "tick", 0, True)


# --- the possible moves ---------------------------------------------------------------------------------------------

_LOCAL_ACTIONS = {
    "compact": ("compact", 0),
    "slow": ("slow_down", True),
    "flush": ("flush",),
    "restart": ("restart",),
    "lose_tail": ("lose_tail", 1),
    "lose_log": ("lose_log",),
}
"""The kinds of move that any replica can make, and in which no message is delivered."""


def possible_moves(group: Group, scope: Scope, kind: str) -> Iterator[Move]:
    """Yield the moves of one kind that are possible now. The explorer itself lists the replays."""
    if kind == "probe":
        yield Move(kind)
        return
    for replica in group.views:
        if kind in _LOCAL_ACTIONS:
            yield Move(kind, call(replica, *_LOCAL_ACTIONS[kind]))
            continue
        sides = _sides(replica, tuple(group.views), scope.side_sizes)
        if kind == "elect":
            sides = [side for side in sides if len(side) > 1]
        losses = scope.losses.get(kind, (COMPLETE,))
        for stimulus, side, lost in product(_stimuli(group, scope, kind, replica), sides, losses):
            yield Move(kind, stimulus, side, lost)


@cache
def _sides(replica: ReplicaId, replicas: tuple[ReplicaId, ...], sizes: tuple[int, ...]) -> list[tuple[ReplicaId, ...]]:
    return [side for size in sizes for side in combinations(replicas, size) if replica in side]


def _stimuli(group: Group, scope: Scope, kind: str, replica: ReplicaId) -> list[Input]:
    view = group.views[replica]
    if kind == "elect":
        return [timeout(replica)]
    if kind == "read":
        tokens = [read.token for read in group.history.reads if read.replica == replica]
        return [call(replica, "read", max(tokens, default=0) + 1)] if view.leader else []
    of_a_leader = {
        "heartbeat": [heartbeat(replica)],
        "propose": [call(replica, "propose", b"x")],
        "transfer": [call(replica, "transfer", other) for other in group.views if other != replica],
        "change": [call(replica, "change", change) for change in scope.changes],
    }[kind]
    return of_a_leader if view.role is Role.LEADER else []


# --- making a move --------------------------------------------------------------------------------------------------


def play(group: Group, move: Move) -> None:
    if move.kind == "probe":
        group.probe()
    elif move.kind == "elect":
        _elect(group, move)
    else:
        _exchange(group, group.fire(move.stimulus).sent, move)


def _exchange(group: Group, sent: Iterable[Input], move: Move) -> None:
    """Deliver the messages within the move's side, and then their responses, in the order in which they were sent."""
    queue, delivered = deque(sent), 0
    while queue and delivered < MESSAGES_PER_MOVE_MAX:
        one = queue.popleft()
        if one.replica in move.side and type(one.arguments[0]) not in move.lost:
            queue.extend(group.fire(one).sent)
            delivered += 1


def _elect(group: Group, move: Move) -> None:
    """Let the side lose its leader, and let one replica campaign. If it learns of a later term, it tries again."""
    candidate = move.stimulus.replica
    for replica in move.side:
        # A leader steps down at the second check of its quorum, because the first may still see earlier responses.
        for _ in range(2):
            if group.views[replica].role is Role.LEADER:
                group.fire(timeout(replica))
        if replica != candidate and group.views[replica].leader:
            group.fire(timeout(replica))
    for _ in range(2):
        requests = _campaign(group, candidate)
        term = group.views[candidate].term
        _exchange(group, requests, move)
        view = group.views[candidate]
        if view.role is not Role.FOLLOWER or view.term == term:
            return


def _campaign(group: Group, candidate: ReplicaId) -> list[Input]:
    """Let time pass until the replica asks for pre-votes. A learner or a forgetful replica never does."""
    for _ in range(3):
        requests = [one for one in group.fire(timeout(candidate)).sent if type(one.arguments[0]) is VoteRequest]
        if requests:
            return requests
    return []
