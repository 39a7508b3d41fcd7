"""A mock publisher that calls the catalogue leader directly."""

from __future__ import annotations

from paramserver.server.catalogue.commands import (
    PublishVersion,
    RollBack,
)
from paramserver.server.catalogue.sessions import SessionProof
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.shard.machine.commands import CheckpointOrigin
from paramserver.worker.publish.staging import weights_spec
from tests.unit.server.catalogue.leader_helpers import SECRET, World

DIGEST, LAYOUT = b"d" * 16, b"l" * 16


class Publishing:
    """A publisher, with the calls that a client makes."""

    def __init__(self, world: World, session: int, name: str = "p") -> None:
        self.world = world
        self.session = session
        self.name = name
        self.rollbacks = 0
        self.sequence = 100
        self.lease_epoch = 0
        self.model: ModelRecord

    def caller(self) -> SessionProof:
        self.sequence += 1
        return SessionProof(self.session, self.sequence, SECRET)

    async def started(self) -> Publishing:
        lifecycle = self.world.leader.lifecycle
        self.model = await lifecycle.create_model(self.caller(), weights_spec(self.name, 1, 4096))
        if not self.model.open:
            claim = await lifecycle.claim_initialization(self.caller(), self.model.model, 1)
            await lifecycle.open_model(self.caller(), self.model.model, 1, claim.epoch)
        self.lease_epoch = (await self.world.leader.claim_rank(self.caller(), self.model.model, 1, 0)).lease_epoch
        return self

    async def staged(self, version: int) -> ModelRecord:
        spec = weights_spec(f"{self.name}@{version}", 5000, 4096)
        return await self.world.leader.lifecycle.load_model(self.caller(), spec, CheckpointOrigin(version, ()))

    async def publish(
        self, version: int, *, weights: ModelRecord | None = None, layout: bytes = LAYOUT, parts: int = 0
    ) -> ModelRecord:
        weights = weights or await self.staged(version)
        command = PublishVersion(
            model=self.model.model,
            generation=1,
            lease_epoch=self.lease_epoch,
            weights=weights.model,
            weights_epoch=weights.initialization.epoch,
            version=version,
            digest=DIGEST,
            layout=layout,
            size=20_000,
            keep=2,
            parts=parts,
        )
        return await self.world.leader.lifecycle.publish(self.caller(), command)

    async def roll_back(self, version: int) -> ModelRecord:
        command = RollBack(self.model.model, 1, self.lease_epoch, version, self.rollbacks)
        model = await self.world.leader.lifecycle.roll_back(self.caller(), command)
        self.rollbacks = model.rollbacks
        return model

    def versions(self) -> list[tuple[int, int]]:
        """Return the (epoch, version) pairs that the catalogue retains."""
        return [(record.epoch, record.version) for record in self.world.machine.models[self.model.model].published]
