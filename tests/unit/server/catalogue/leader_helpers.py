"""A catalogue leader with a mock log and mock data groups, running in simulated time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import pytest

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.interface import Entry, EntryKind
from paramserver.consensus.runtime.interface import Committed, Outcome
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.optimizers import Sgd
from paramserver.server.catalogue.leader import CatalogueLeader, SessionProof
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.reconciler import ShardReply
from paramserver.server.catalogue.state import ModelRecord, NodeRecord
from paramserver.server.shard.machine.commands import SetView, Small
from tests.unit import skipping

SPEC = ModelSpec("m", (TensorSpec("w", (3 * 1024,)),), Sgd(0.1), 2, block_bytes=4096)
SECRET = b"d" * 32


class World:
    """A node whose metadata group commits immediately.

    The mock data groups record their commands in `sent_commands` and call `respond`, which tests can replace.
    """

    def __init__(self) -> None:
        self.machine = CatalogueMachine((1, 2, 3))
        self.index = 0
        self.now_ms = 0
        self.sent_commands: list[tuple[int, Small]] = []
        self.outcome: Callable[[Committed], Outcome] = lambda committed: committed
        self.respond: Callable[[int, Small], ShardReply | Refusal] = self.healthy_reply
        self.lowest = {1: 5, 2: 4, 3: 5}
        self.views: dict[int, int] = {}
        self.older: list[int] = []
        """Nodes that run an older release and lack every optional feature."""
        self.leader = CatalogueLeader(
            self.machine,
            propose=self.propose,
            execute=self.execute,
            elsewhere=lambda: Refusal(Reason.NOT_LEADER, "elsewhere"),
            nodes=lambda: {1: NodeRecord(1, "a:1", b"u" * 16)},
            now_ms=lambda: self.now_ms,
            lease_ms=1000,
            lacking=lambda name: self.older,
        )
        self.session = 0
        self.sequence = 0

    async def propose(self, payload: bytes) -> Outcome:
        await asyncio.sleep(0)
        self.index += 1
        result = self.machine.apply(Entry(1, self.index, EntryKind.NORMAL, payload, crc32c(payload)))
        self.leader.applied(())
        return self.outcome(Committed(1, self.index, result))

    async def execute(self, group: int, command: Small) -> ShardReply:
        await asyncio.sleep(0)
        self.sent_commands.append((group, command))
        reply = self.respond(group, command)
        if isinstance(reply, Refusal):
            raise reply
        return reply

    def healthy_reply(self, group: int, command: Small) -> ShardReply:
        """Respond as a healthy data group would."""
        if isinstance(command, SetView):
            self.views[group] = command.view.number
        return ShardReply(True, lowest_version=self.lowest[group], view=self.views.get(group, 0))

    def caller(self) -> SessionProof:
        self.sequence += 1
        return SessionProof(self.session, self.sequence, SECRET)

    async def started(self) -> World:
        self.leader.leading(1)
        self.session = await self.leader.open_session(b"c" * 16, SECRET, "anna")
        return self

    async def model(self) -> ModelRecord:
        return await self.leader.lifecycle.create_model(self.caller(), SPEC)

    async def opened(self) -> ModelRecord:
        """Create a model and complete its initialization."""
        model = await self.model()
        claim = await self.leader.lifecycle.claim_initialization(self.caller(), model.model, 1)
        return await self.leader.lifecycle.open_model(self.caller(), model.model, 1, claim.epoch)


def run(scenario: Callable[[World], Coroutine[Any, Any, None]]) -> None:
    """Run `scenario` on a new `World` in simulated time."""

    async def main() -> None:
        world = await World().started()
        try:
            await scenario(world)
        finally:
            world.leader.deposed(9)

    skipping.run(main())


async def rejection_of(call: Awaitable[object]) -> Refusal:
    """Await a call that must fail, and return its error."""
    with pytest.raises(Refusal) as caught:
        await call
    return caught.value
