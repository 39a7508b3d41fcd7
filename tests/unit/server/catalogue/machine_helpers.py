"""A driver that applies commands directly to the catalogue's state machine."""

import hashlib

from paramserver.common.checksum import crc32c
from paramserver.consensus.core.interface import Entry, EntryKind
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.optimizers import Sgd
from paramserver.server.catalogue import commands
from paramserver.server.catalogue.commands import (
    ClientCommand,
    Command,
    CommandEnvelope,
    OpenSession,
)
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.sessions import CommandResult

GROUPS = (1, 2, 3)
BLOCK_BYTES = 4096


def spec(name: str = "digits", *, blocks: int = 6, ranks: int = 2, rate: float = 0.5) -> ModelSpec:
    tensor = TensorSpec("w", (blocks * BLOCK_BYTES // 4,))
    return ModelSpec(name, (tensor,), Sgd(rate), ranks, block_bytes=BLOCK_BYTES)


class Driver:
    """Applies commands as the log would, with sessions and sequence numbers."""

    def __init__(self, machine: CatalogueMachine | None = None) -> None:
        self.machine = machine or CatalogueMachine(GROUPS)
        self.index = 0
        self.sequence = 0

    def raw(self, payload: bytes) -> CommandResult:
        self.index += 1
        return self.machine.apply(Entry(1, self.index, EntryKind.NORMAL, payload, crc32c(payload)))

    def server(self, command: Command) -> CommandResult:
        return self.raw(commands.encode(CommandEnvelope(command)))

    def session(self, name: str) -> int:
        client = hashlib.sha256(name.encode()).digest()[:16]
        return self.server(OpenSession(client, secret(name), name)).value

    def client(self, name: str, session: int, command: ClientCommand, sequence: int | None = None) -> CommandResult:
        if sequence is None:
            self.sequence += 1
            sequence = self.sequence
        return self.raw(commands.encode(CommandEnvelope(command, session, sequence, secret(name))))


def secret(name: str) -> bytes:
    return hashlib.sha256(f"secret of {name}".encode()).digest()
