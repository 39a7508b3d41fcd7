"""Applies the sums that a leader logged before their step was released (S19 staged-sums).

A held sum of a striped model is logged as soon as it is complete, so that its replication overlaps the backward pass.
When the ranks release the step, one small command applies many such sums. This module decides when to propose that
command and what it names. It is state of a leader, and is dropped together with the rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import groupby

from paramserver.common.checksum import crc32c
from paramserver.consensus.runtime.interface import Outcome, Refused
from paramserver.server.shard.commands import ApplyStaged, CreateShard, encode
from paramserver.server.shard.proposer import ShardProposer
from paramserver.server.shard.rounds import BlockSum

COMMAND_BYTES_MAX = 16 << 20
"""The weights that one command updates. A snapshot that is being written must have room for all their old versions."""


class ReleasedSums:
    """The staged rounds of one model that the ranks have released, until their command is proposed.

    `refused` is called when the log rejects a command for another reason than being busy.
    """

    def __init__(self, create: CreateShard, leader: ShardProposer, refused: Callable[[Refused], None]) -> None:
        self._create = create
        self._leader = leader
        self._refused = refused
        self._due: list[BlockSum] = []

    def __bool__(self) -> bool:
        return bool(self._due)

    def add(self, round_: BlockSum) -> None:
        """Rounds that are added during one event share a command."""
        self._due.append(round_)
        self.propose_again()

    def propose_again(self) -> None:
        if self._due:
            self._leader.effects.post(self._propose)

    def clear(self) -> None:
        self._due.clear()

    def _propose(self) -> None:
        """A round waits until the log has accepted its sum. Otherwise the command could apply an earlier sum."""
        alive = [one for one in self._due if one.alive]
        self._due = [one for one in alive if not one.logged]
        for rounds in self._batches([one for one in alive if one.logged]):
            first, create = rounds[0], self._create
            command = ApplyStaged(
                model=create.model,
                generation=create.generation,
                view=first.view,
                step=first.step,
                norm=first.norm,
                blocks=tuple(one.block for one in rounds),
            )
            payload = encode(command)
            self._leader.propose(payload, crc32c(payload), partial(self._proposed, rounds))

    def _batches(self, rounds: list[BlockSum]) -> Iterator[list[BlockSum]]:
        size = max(1, COMMAND_BYTES_MAX // self._create.spec.block_bytes)
        for _, alike in groupby(rounds, lambda one: (one.view, one.step, one.norm)):
            same = list(alike)
            yield from (same[start : start + size] for start in range(0, len(same), size))

    def _proposed(self, rounds: list[BlockSum], outcome: Outcome) -> None:
        if isinstance(outcome, Refused) and any(one.alive for one in rounds):
            if outcome.busy:
                self._due += rounds
            else:
                self._refused(outcome)
        self._leader.effects.flush()
