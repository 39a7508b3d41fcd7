"""What group 0 agrees on, as immutable values.

Owns models, placement, views, rank and initialization leases. Invariants: ids and epochs only rise and are never
reused; a published record is never changed, so another thread may read it at any time. Must not know: weights,
protobuf, clocks.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TypeAlias

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.model.spec import Mode, ModelSpec
from paramserver.server.shard.commands import CheckpointOrigin
from paramserver.wire.block_runs import Runs, shard_blocks
from paramserver.wire.protos import RankView

ModelId: TypeAlias = int
SessionId: TypeAlias = int

FIRST_VIEW = 1
"""Has an entry for each rank, none of them taken (lease epoch 0)."""
FIRST_GENERATION = 1
FIRST_PLACEMENT_EPOCH = 1


class NodeState(IntEnum):
    """What may be placed on a node."""

    ACTIVE = 1
    NO_LEADERS = 2
    """Keeps its replicas; leads nothing where another can."""
    DRAINING = 3
    """Gets no replica, leads nothing where another can; what it holds moves away."""
    REMOVED = 4
    """Its folder never takes part again. A node with the same number and another folder may."""


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """A member of the cluster. `node_uuid`: 16 bytes, of its data folder. `then_remove`: remove it once it is
    drained."""

    node: NodeId
    address: str
    node_uuid: bytes
    state: NodeState = NodeState.ACTIVE
    then_remove: bool = False


@dataclass(frozen=True, slots=True)
class ShardRecord:
    """The blocks of a model that `group` stores. `stride` is 0 unless the model is striped."""

    group: GroupId
    first_block: int
    blocks: int
    stride: int = 0

    @property
    def numbers(self) -> range:
        return shard_blocks(self.first_block, self.blocks, self.stride)


@dataclass(frozen=True, slots=True)
class Lease:
    """A rank's lease. `epoch` 0: never taken. Not `held`: any session may take it; `session` is still the last
    holder."""

    epoch: int = 0
    session: SessionId = 0
    held: bool = False


@dataclass(frozen=True, slots=True)
class InitializationLease:
    """Who may send initial values. `session` 0: nobody."""

    epoch: int = 0
    session: SessionId = 0


class TokenRole(IntEnum):
    """What whoever shows a token may do; each may do what those before may."""

    READER = 1
    WORKER = 2
    ADMIN = 3


@dataclass(frozen=True, slots=True)
class AccessToken:
    """`token`: its id, which is no secret. `digest`: SHA-256 of the secret. `models`: a pattern of names; empty: all.
    `ends_s`: of the Unix clock; 0: never."""

    token: str
    digest: bytes
    role: TokenRole
    models: str = ""
    ends_s: int = 0


class RateStage(IntEnum):
    """How far a change of the learning rate is."""

    HOLDING = 1
    """Data groups are being told to apply no update of its step. The step may still rise."""
    SETTLED = 2
    """All of them hold. The step is final, and they are being told the rate."""
    DONE = 3
    """All of them have the rate."""


@dataclass(frozen=True, slots=True)
class RateChange:
    """`learning_rate`, a float32, holds from `step` on. Numbers count up from 1 for each model and generation."""

    number: int
    step: int
    learning_rate: float
    stage: RateStage = RateStage.HOLDING


class PinStage(IntEnum):
    """How far a pin is."""

    PLACING = 1
    """Data groups are being told. Its step may still rise."""
    PLACED = 2
    """All of them keep that version, or will when they reach it."""
    ENDED = 3


@dataclass(frozen=True, slots=True)
class PinRecord:
    """Version `step` of a whole model is kept for `session`. Numbers count up from 1 for each model."""

    number: int
    step: int
    session: SessionId
    stage: PinStage = PinStage.PLACING


@dataclass(frozen=True, slots=True, order=True)
class VersionRecord:
    """Weights that readers may pull. Ordered by (epoch, version); only a rollback or a new layout raises the epoch."""

    epoch: int
    version: int
    digest: bytes
    layout: bytes
    """Digest of the tensors' names, shapes and types."""
    weights: ModelId
    """The model that holds the bytes, of which `size` count. 0: they are not kept as a whole."""
    size: int
    delta: ModelId = 0
    """The model that holds how they differ from the version before; 0: none does."""
    delta_size: int = 0

    @property
    def models(self) -> tuple[ModelId, ...]:
        return tuple(one for one in (self.weights, self.delta) if one)

    @property
    def kept_bytes(self) -> int:
        return (self.size if self.weights else 0) + self.delta_size


@dataclass(frozen=True, slots=True)
class Member:
    """Of a round's roster. `size_bytes`: of its contribution, as it is sent."""

    rank: int
    lease_epoch: int
    weight: int
    size_bytes: int = 0


@dataclass(frozen=True, slots=True)
class RoundRecord:
    """A round's roster, in order of ranks, and who held a place and was not ready. `view`: its number. `before`: blocks
    that had had the round under an earlier roster."""

    round: int
    view: int
    members: tuple[Member, ...]
    late: tuple[int, ...] = ()
    before: Runs = ()


@dataclass(frozen=True, slots=True)
class DeletedModel:
    """A deleted model, and the groups that have not dropped it yet."""

    model: ModelId
    generation: int
    groups: frozenset[GroupId]


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelRecord:
    """`created`: groups that have confirmed their shard; the model is complete when all have. `open`: decided here; the
    data groups follow."""

    model: ModelId
    generation: int
    spec: ModelSpec
    shards: tuple[ShardRecord, ...]
    placement_epoch: int
    view: RankView
    leases: tuple[Lease, ...]
    created: frozenset[GroupId] = frozenset()
    open: bool = False
    initialization: InitializationLease = InitializationLease()
    rates: tuple[RateChange, ...] = ()
    """The latest changes, in the order of their requests. Only the last one may be under way."""

    pin: PinRecord | None = None
    """The latest pin."""
    loaded: CheckpointOrigin | None = None
    """None: its values are initial ones."""
    published: tuple[VersionRecord, ...] = ()
    """Of a model of mode PUBLISHED: the versions that are kept, in ascending order. The last one is the head."""
    rollbacks: int = 0
    """How often `published` went back, or that of another part of the same whole."""
    rounds: tuple[RoundRecord, ...] = ()
    """The latest. One whose roster was made again stands there once for each."""

    @property
    def loading(self) -> bool:
        """It is being filled from a checkpoint, and has no name until it is open."""
        return self.loaded is not None and not self.open

    @property
    def holds_version(self) -> bool:
        """It is a published version, or is to be one: nobody pushes to it, so its groups need no view."""
        return self.loaded is not None and self.spec.mode is Mode.PUBLISHED

    @property
    def pinned(self) -> PinRecord | None:
        return self.pin if self.pin is not None and self.pin.stage is not PinStage.ENDED else None

    @property
    def rate_under_way(self) -> RateChange | None:
        last = self.rates[-1] if self.rates else None
        return last if last is not None and last.stage is not RateStage.DONE else None

    def rate_number(self, number: int) -> RateChange | None:
        return next((one for one in self.rates if one.number == number), None)

    @property
    def groups(self) -> tuple[GroupId, ...]:
        return tuple(shard.group for shard in self.shards)

    @property
    def complete(self) -> bool:
        return all(shard.group in self.created for shard in self.shards)

    @property
    def striped(self) -> bool:
        return any(shard.stride for shard in self.shards)

    def shard_of(self, group: GroupId) -> ShardRecord | None:
        return next((shard for shard in self.shards if shard.group == group), None)
