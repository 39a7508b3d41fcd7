"""Chooses the servers that a handle's lookups use.

Small lookups go to as few servers as possible, and equally good servers take turns between handles. Workers and large
lookups read each part from its leader, which has every commit first. A quorum read also needs a second replica of each
part, the *witness* (R11 quorum-reads).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from paramserver.worker.pull.replicas import ReplicaChooser

QUORUM_REPLICAS_MAX = 3
"""In a larger group, two replicas are usually no quorum."""


class Part(NamedTuple):
    """The servers of one part. `healthy` omits those that have failed, or provide no prepared connection."""

    replicas: int
    healthy: Sequence[str]
    leader: str


class Servers(NamedTuple):
    """The server that reads `parts`, and its witness. `witness` is empty if the read needs none."""

    reader: str
    witness: str
    parts: tuple[int, ...]


def readers_of(parts: Sequence[Part], chooser: ReplicaChooser, *, leaders: bool) -> list[Servers]:
    """Choose the servers for reads without a quorum. Each part must have a healthy server."""
    options = [chooser.preferred(part.healthy, leader=part.leader, eager=leaders) for part in parts]
    return [Servers(reader, "", own) for reader, own in _fewest(dict(enumerate(options)), chooser).items()]


def with_witnesses(readers: Sequence[Servers], parts: Sequence[Part], chooser: ReplicaChooser) -> list[Servers] | None:
    """Add the witnesses for quorum reads, or return None if a part has none. A sole replica needs no witness."""
    if any(part.replicas > QUORUM_REPLICAS_MAX for part in parts):
        return None
    chosen = []
    for reader, _, own in readers:
        if sole := tuple(number for number in own if parts[number].replicas == 1):
            chosen.append(Servers(reader, "", sole))
        others = {at: [one for one in parts[at].healthy if one != reader] for at in own if at not in sole}
        if not all(others.values()):
            return None
        chosen += [Servers(reader, witness, witnessed) for witness, witnessed in _fewest(others, chooser).items()]
    return chosen


def _fewest(options: Mapping[int, Sequence[str]], chooser: ReplicaChooser) -> dict[str, tuple[int, ...]]:
    """Choose one of each part's options, so that few servers are needed. Return the parts of each server."""
    chosen = {}
    while options:
        held = Counter(address for addresses in options.values() for address in addresses)
        address = chooser.choose([one for one, count in held.items() if count == max(held.values())])
        chosen[address] = tuple(part for part, addresses in options.items() if address in addresses)
        options = {part: addresses for part, addresses in options.items() if part not in chosen[address]}
    return chosen
