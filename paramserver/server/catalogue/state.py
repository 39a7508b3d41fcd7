"""Defines the records that the metadata group (group 0) replicates: nodes, models, leases, pins and versions.

The records are immutable, so any thread may read them at any time. Ids and epochs only increase, and are never reused.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TypeAlias

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.model.spec import Mode, ModelSpec
from paramserver.server.shard.machine.commands import CheckpointOrigin
from paramserver.wire.block_runs import Runs, shard_blocks
from paramserver.wire.protos import RankView

ModelId: TypeAlias = int
SessionId: TypeAlias = int

FIRST_VIEW = 1
"""The number of a new model's view. A view records which lease holds each rank. In the first view, no rank is held."""
FIRST_GENERATION = 1
FIRST_PLACEMENT_EPOCH = 1


class NodeState(IntEnum):
    """Whether a node may hold replicas and lead groups."""

    ACTIVE = 1
    NO_LEADERS = 2
    """The node keeps its replicas, but leads a group only if no other node can."""
    DRAINING = 3
    """The node's replicas are moving away. It receives no new ones, and leads a group only if no other node can."""
    REMOVED = 4
    """The node's data directory is excluded permanently. The node's number can be reused with a new data directory."""


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """A member of the cluster.

    `node_uuid` is the 16-byte id of its data directory. With `then_remove`, the node is removed once it has been
    drained. A node that `expires` has joined automatically, so healing removes it once it is empty and long silent.
    """

    node: NodeId
    address: str
    node_uuid: bytes
    state: NodeState = NodeState.ACTIVE
    then_remove: bool = False
    expires: bool = False


@dataclass(frozen=True, slots=True)
class ShardRecord:
    """The blocks (slices) of a model that `group` stores.

    They are consecutive if `stride` is 0. Otherwise, the model is striped and the group stores every `stride`-th block.
    """

    group: GroupId
    first_block: int
    blocks: int
    stride: int = 0

    @property
    def numbers(self) -> range:
        return shard_blocks(self.first_block, self.blocks, self.stride)


@dataclass(frozen=True, slots=True)
class Lease:
    """The lease on a rank.

    `epoch` is 0 if the rank was never claimed. If `held` is false, any session may claim the rank, and `session` is its
    last holder.
    """

    epoch: int = 0
    session: SessionId = 0
    held: bool = False


@dataclass(frozen=True, slots=True)
class InitializationLease:
    """The right to send a model's initial values. `session` is 0 if no session holds it."""

    epoch: int = 0
    session: SessionId = 0


class TokenRole(IntEnum):
    """The permissions of an access token. Each role includes the permissions of the roles before it."""

    READER = 1
    WORKER = 2
    ADMIN = 3


@dataclass(frozen=True, slots=True)
class AccessToken:
    """An access token.

    `token` is its public id, and `digest` is the SHA-256 of its secret. `models` is a pattern of model names, or empty
    for all models. `ends_s` is the Unix time at which the token expires, or 0 if it never does.
    """

    token: str
    digest: bytes
    role: TokenRole
    models: str = ""
    ends_s: int = 0


class RateStage(IntEnum):
    """The progress of a learning rate change."""

    HOLDING = 1
    """Each data group is being told to pause when it reaches `RateChange.step`. In this stage, the change may still
    move to a later step.
    """
    SETTLED = 2
    """Every data group has agreed to pause at `RateChange.step`, so that step is final. The groups are being sent the
    new rate.
    """
    DONE = 3
    """All groups have the new rate."""


@dataclass(frozen=True, slots=True)
class RateChange:
    """A float32 `learning_rate` that starts at `step`. Each generation of a model numbers its changes from 1."""

    number: int
    step: int
    learning_rate: float
    stage: RateStage = RateStage.HOLDING


class PinStage(IntEnum):
    """The progress of a pin, which makes the data groups keep one version of a model while it is saved."""

    PLACING = 1
    """The pin is being sent to the data groups. Its step may still increase."""
    PLACED = 2
    """All groups keep the pinned version, or will keep it when they reach it."""
    ENDED = 3


@dataclass(frozen=True, slots=True)
class PinRecord:
    """A pin, which keeps version `step` of a model so that `session` can save it. Pins are numbered from 1."""

    number: int
    step: int
    session: SessionId
    stage: PinStage = PinStage.PLACING


@dataclass(frozen=True, slots=True, order=True)
class VersionRecord:
    """A published version of a model's weights.

    Versions are ordered by (epoch, version). Only a rollback or a new tensor layout increases the epoch.
    """

    epoch: int
    version: int
    digest: bytes
    layout: bytes
    """A digest of the tensors' names, shapes and types."""
    weights: ModelId
    """The model whose first `size` bytes are the full weights, or 0 if the version is not stored in full."""
    size: int
    delta: ModelId = 0
    """The model that holds the difference from the previous version, or 0."""
    delta_size: int = 0

    @property
    def models(self) -> tuple[ModelId, ...]:
        return tuple(one for one in (self.weights, self.delta) if one)

    @property
    def kept_bytes(self) -> int:
        return (self.size if self.weights else 0) + self.delta_size


@dataclass(frozen=True, slots=True)
class Member:
    """A worker that contributes to a round of elastic training. `size_bytes` is the size of its encoded update."""

    rank: int
    lease_epoch: int
    weight: int
    size_bytes: int = 0


@dataclass(frozen=True, slots=True)
class RoundRecord:
    """The roster of a round: the `members` that contribute to it, ordered by rank.

    Each roster creates a new view of the model, and `view` is that view's number. `late` lists the ranks that held a
    lease but were not ready. A roster can replace an earlier roster in the middle of a round. In that case, `before`
    lists the blocks that had already completed the round.
    """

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
    name: str = ""
    """The model's name. It is empty if the record comes from a snapshot of 0.12.0."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelRecord:
    """A model.

    `created` lists the groups that have confirmed their shard. `open` means that all initial values have arrived. A
    model is marked as open in this record first, and then in the data groups.
    """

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
    """The latest learning rate changes, in the order of their requests. Only the last one can be in progress."""

    pin: PinRecord | None = None
    """The latest pin."""
    loaded: CheckpointOrigin | None = None
    """The checkpoint that the model was loaded from, or None if a client initialized it."""
    published: tuple[VersionRecord, ...] = ()
    """The versions that a PUBLISHED model keeps, oldest first."""
    rollbacks: int = 0
    """The number of rollbacks. Weights can be published in parts, each of which is a separate model. All parts roll
    back together, so a rollback of one part increases this number in every part.
    """
    rounds: tuple[RoundRecord, ...] = ()
    """The latest rounds. A round whose roster was replaced has one entry per roster."""
    origin: ModelId = 0
    """The oldest model from which this one descends by changes and divisions alone, or 0 if there is none.

    Older servers forget it, so replicas may differ here. Readers then report the change instead of following it.
    """

    @property
    def loading(self) -> bool:
        """True while the model is being filled from a checkpoint. It cannot be found by name until it is open."""
        return self.loaded is not None and not self.open

    @property
    def holds_version(self) -> bool:
        """True if the model stores the bytes of a published version. No worker pushes to it, so it needs no view."""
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
