"""Defines the commands in the log of the metadata group (group 0), and their encoding.

An encoded command consists of the byte 0x20 (catalogue), the byte 0x01 (format version) and a serialized
`CatalogueCommand`. `decode` raises `BadCommand` for any other input, and never allocates more than a small multiple of
the input's size. The state machine sees only the frozen dataclasses below.
"""

from __future__ import annotations

from typing import Any, TypeAlias

from google.protobuf.message import DecodeError

from paramserver.common.errors import Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, Payload
from paramserver.model.replacement import Replacement
from paramserver.model.spec import ModelSpec
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.locks.records import AcquireLock, EndClaim, LockCommand, PassBarrier, RaiseLockToken
from paramserver.server.catalogue.models.sharding import ShardingRule
from paramserver.server.catalogue.placement.facts import Absences, ClusterFacts
from paramserver.server.catalogue.placement.records import (
    GroupShrunk,
    LeftoverDeleted,
    MoveAdvanced,
    MoveEnded,
    NodeRemoved,
    PlacementCommand,
    Reshape,
)
from paramserver.server.catalogue.ranks.curves import AddScalars
from paramserver.server.catalogue.state import (
    AccessToken,
    Member,
    NodeRecord,
    PinStage,
    RateStage,
    RoundRecord,
    SessionId,
)
from paramserver.server.catalogue.tokens.records import RevokeToken
from paramserver.server.shard.machine.commands import CheckpointOrigin, ReviseTables
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.block_runs import Runs
from paramserver.wire.messages import build, fill, read
from paramserver.wire.protos import spec_from_proto, spec_to_proto

PREFIX = b"\x20\x01"
COMMAND_BYTES_MAX = 2 << 20
"""The maximum size of an encoded command. The largest commands contain a model's spec."""


class BadCommand(ValueError):
    """The bytes are not a valid command in this format."""


@dataclass(frozen=True, slots=True)
class OpenSession:
    client: bytes
    secret_digest: bytes
    name: str


@dataclass(frozen=True, slots=True)
class RegisterNode:
    node: NodeRecord
    closes: bool = False
    """Close the cluster if it is new."""


@dataclass(frozen=True, slots=True)
class OpenCluster:
    """Open a closed cluster for good."""


@dataclass(frozen=True, slots=True)
class CreateModel:
    """Create a model.

    `rule` selects how the model's blocks are assigned to data groups. A command in an older log may have no rule. It
    then decodes to the rule that the servers used when that log was written. `groups` lists the data groups that the
    model uses, and is empty if it may use all.
    """

    spec: ModelSpec
    rule: ShardingRule = ShardingRule.BY_BYTES
    groups: tuple[GroupId, ...] = ()


@dataclass(frozen=True, slots=True)
class LoadModel:
    """Create a new generation (incarnation) of the named model. A client then loads a checkpoint into it."""

    spec: ModelSpec
    loaded: CheckpointOrigin
    rule: ShardingRule = ShardingRule.BY_BYTES
    changes: bool = False
    """Whether the spec may differ from the spec of the existing model."""
    groups: tuple[GroupId, ...] = ()


@dataclass(frozen=True, slots=True)
class DeleteModel:
    """Delete a model.

    With `force`, the model is deleted even if workers hold its ranks. With `loading`, the command aborts a load, and
    fails if the load has already finished.
    """

    model: int
    generation: int
    force: bool = False
    loading: bool = False


@dataclass(frozen=True, slots=True)
class ShardDeleted:
    """Record that a data group has dropped its shard of a deleted model."""

    model: int
    group: int


@dataclass(frozen=True, slots=True)
class ShardCreated:
    """Record that a data group has created its shard of the model."""

    model: int
    generation: int
    group: int


@dataclass(frozen=True, slots=True)
class ClaimInitialization:
    model: int
    generation: int


@dataclass(frozen=True, slots=True)
class ModelOpened:
    """Open the model for training. The leader proposes this after every data group has confirmed that it has all
    initial values. A client needs the model's *initialization lease* to send those values, and `epoch` identifies the
    lease that it held.
    """

    model: int
    generation: int
    epoch: int
    replaces: int = 0
    """If set, the model opens only if it replaces this model, whose view must still be `view` (T9 whole-changes)."""
    view: int = 0
    replacement: Replacement = Replacement.UNSTATED
    """The models that a loaded model may replace. The leader sets this only when every node supports guarded loads."""


@dataclass(frozen=True, slots=True)
class ClaimRank:
    model: int
    generation: int
    rank: int


@dataclass(frozen=True, slots=True)
class ReleaseRank:
    model: int
    rank: int
    lease_epoch: int


@dataclass(frozen=True, slots=True)
class ExpireLease:
    """End a lease that has expired by the leader's clock. If the lease has been claimed again in the meantime, it has a
    newer epoch and the command is rejected.
    """

    model: int
    rank: int
    lease_epoch: int
    initialization: bool = False


@dataclass(frozen=True, slots=True)
class ChangeRate:
    """Request a new learning rate, starting at `step`. If training passes `step` first, the rate starts later."""

    model: int
    generation: int
    learning_rate: float
    step: int


@dataclass(frozen=True, slots=True)
class RateAdvanced:
    """Record the progress of a learning rate change: either a later `step` or the next `stage`."""

    model: int
    generation: int
    number: int
    step: int
    stage: RateStage


@dataclass(frozen=True, slots=True)
class PinModel:
    """Request a pin, which makes the data groups keep version `step` of every block readable. If training has already
    passed `step`, a later version is pinned.
    """

    model: int
    generation: int
    step: int


@dataclass(frozen=True, slots=True)
class PinAdvanced:
    """Record the progress of a pin: it has moved to a later `step`, all groups have it, or it has expired."""

    model: int
    generation: int
    number: int
    step: int
    stage: PinStage


@dataclass(frozen=True, slots=True)
class ReleasePin:
    model: int
    generation: int
    number: int


@dataclass(frozen=True, slots=True)
class PublishVersion:
    """Make uploaded weights visible to readers as version `version` of `model`.

    The publisher has uploaded the weights into a separate model, whose id is `weights`. This command also opens that
    model. `publishing/versions.py` explains full versions, deltas and parts.
    """

    model: int
    generation: int
    lease_epoch: int
    """The epoch of the publisher's lease, which is the lease of rank 0."""
    weights: int
    weights_epoch: int
    version: int
    digest: bytes
    layout: bytes
    size: int
    keep: int
    """The number of versions to keep readable, including this one."""
    delta: int = 0
    """The model that holds the difference from the previous version, or 0."""
    delta_epoch: int = 0
    delta_size: int = 0
    keep_deltas: int = 0
    keep_bytes: int = 0
    """The limit on the total size of full versions and deltas, or 0 for no limit."""
    held: bytes = b""
    """The ids of the weights and deltas that readers are pulling, as far as the leader knows. Each id has 8 bytes."""
    later_whole: int = 0
    """A version that was published as a delta can get its full weights later. This is the id of the model that holds
    those weights for version `later_version`, or 0.
    """
    later_epoch: int = 0
    later_version: int = 0
    parts: int = 0
    """The number of parts of this version. It is 0 if there are none, or if some node does not support parts."""
    of_whole: bool = False
    """True if `model` is one part of a combined model, which several processes publish together. A part must keep every
    version that the combined model refers to. The leader sets this only when every node supports parts.
    """


@dataclass(frozen=True, slots=True)
class RollBack:
    """Make an earlier published version the newest one. Each rollback starts a new epoch of the version history."""

    model: int
    generation: int
    lease_epoch: int
    version: int
    rollbacks: int = 0
    """The number of earlier rollbacks that the caller knows about."""
    together: bool = False
    """Roll back the combined model and all its parts. The leader sets this only when every node supports parts."""
    discard: bool = False
    """Parts are published before their combined model, so a part can have versions that the combined model never
    published. If `discard` is true, the command drops those versions instead of rolling back, and ignores `version`.
    """


@dataclass(frozen=True, slots=True)
class SetRoster:
    """Set the roster of a round of elastic training: the list of workers that contribute to the round.

    A `RankView` records which lease holds each rank of the model. `view` is the number of the `RankView` that was
    current when the command was proposed. The command takes effect only if that view is still current.

    Replacing a roster takes two commands. The first has no `members`, and ends the old roster. The second sets the new
    roster, and its `before` lists the blocks that had already completed the round.
    """

    model: int
    generation: int
    view: int
    round: int
    members: tuple[Member, ...]
    before: Runs = ()


@dataclass(frozen=True, slots=True)
class RestoreHistory:
    """Restore a model's history from a backup. `epochs` has one entry for each of its published versions."""

    model: int
    generation: int
    rounds: tuple[RoundRecord, ...] = ()
    epochs: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class TakeCut:
    """Pin all the listed models for `session` atomically, replacing the session's earlier pins on them."""

    session: SessionId
    pins: tuple[PinModel, ...]


ClientCommand: TypeAlias = (
    CreateModel
    | LoadModel
    | DeleteModel
    | ClaimInitialization
    | ModelOpened
    | ClaimRank
    | ReleaseRank
    | Reshape
    | ChangeRate
    | PinModel
    | ReleasePin
    | PublishVersion
    | RollBack
    | AcquireLock
)
"""The commands that are sent in a session, and deduplicated by (session, sequence)."""
Command: TypeAlias = (
    ClientCommand
    | OpenSession
    | RegisterNode
    | OpenCluster
    | ShardCreated
    | ShardDeleted
    | ExpireLease
    | RateAdvanced
    | PinAdvanced
    | SetRoster
    | RestoreHistory
    | TakeCut
    | ReviseTables
    | AddScalars
    | PlacementCommand
    | AccessToken
    | RevokeToken
    | LockCommand
)
"""All commands. Those that are not a `ClientCommand` are idempotent, and need no session."""
UrgentCommand: TypeAlias = (
    OpenSession
    | PinModel
    | PinAdvanced
    | ReleasePin
    | TakeCut
    | DeleteModel
    | ShardCreated
    | ShardDeleted
    | RateAdvanced
    | ReleaseRank
    | ExpireLease
)
"""The commands that saving and deleting a model need, which are accepted on a full disk (W5 disk-reserve)."""


@dataclass(frozen=True, slots=True)
class CommandEnvelope:
    """A command and its sender. `session` is 0 if a server proposed the command on its own behalf."""

    command: Command
    session: SessionId = 0
    sequence: int = 0
    secret_digest: bytes = b""


_PLAIN: dict[str, type[Any]] = {
    "open_session": OpenSession,
    "delete_model": DeleteModel,
    "shard_deleted": ShardDeleted,
    "shard_created": ShardCreated,
    "claim_initialization": ClaimInitialization,
    "model_opened": ModelOpened,
    "claim_rank": ClaimRank,
    "release_rank": ReleaseRank,
    "expire_lease": ExpireLease,
    "change_rate": ChangeRate,
    "rate_advanced": RateAdvanced,
    "pin": PinModel,
    "pin_advanced": PinAdvanced,
    "release_pin": ReleasePin,
    "move_advanced": MoveAdvanced,
    "leftover_deleted": LeftoverDeleted,
    "node_removed": NodeRemoved,
    "publish": PublishVersion,
    "roll_back": RollBack,
    "create_token": AccessToken,
    "revoke_token": RevokeToken,
    "acquire_lock": AcquireLock,
    "end_claim": EndClaim,
    "raise_lock_token": RaiseLockToken,
    "pass_barrier": PassBarrier,
    "revise_tables": ReviseTables,
    "add_scalars": AddScalars,
    "reshape": Reshape,
    "set_roster": SetRoster,
    "restore_history": RestoreHistory,
    "take_cut": TakeCut,
    "open_cluster": OpenCluster,
    "record_facts": ClusterFacts,
    "record_absences": Absences,
}
"""The commands that `fill` and `read` convert, by their field name in `CatalogueCommand`."""
_PLAIN_NAMES = {kind: name for name, kind in _PLAIN.items()}


def encode(envelope: CommandEnvelope) -> bytes:
    message = pb.CatalogueCommand(
        session=envelope.session, sequence=envelope.sequence, secret_digest=envelope.secret_digest
    )
    match envelope.command:
        case RegisterNode(node, closes):
            message.register_node.CopyFrom(
                pb.RegisterNode(
                    node=node.node, address=node.address, node_uuid=node.node_uuid, closes=closes, expires=node.expires
                )
            )
        case CreateModel(spec, rule, groups):
            message.create_model.CopyFrom(spec_to_proto(spec))
            message.placement_rule, message.placement_groups[:] = int(rule), groups
        case LoadModel(spec, loaded, rule, changes, groups):
            message.load_model.CopyFrom(build(pb.LoadModelWish, loaded, spec=spec_to_proto(spec), changes=changes))
            message.placement_rule, message.placement_groups[:] = int(rule), groups
        case MoveEnded(move, group, members, done):
            message.move_ended.CopyFrom(pb.MoveEnded(move=move, members=protos.from_members(group, members), done=done))
        case GroupShrunk(group, members):
            message.group_shrunk.CopyFrom(protos.from_members(group, members))
        case plain:
            fill(getattr(message, _PLAIN_NAMES[type(plain)]), plain)
    return PREFIX + message.SerializeToString(deterministic=True)


def decode(payload: Payload) -> CommandEnvelope:
    raw = bytes(payload)
    if raw[: len(PREFIX)] != PREFIX or len(raw) > COMMAND_BYTES_MAX:
        raise BadCommand("not a catalogue command of format 1")
    try:
        message = pb.CatalogueCommand.FromString(raw[len(PREFIX) :])
        return CommandEnvelope(_command(message), message.session, message.sequence, message.secret_digest)
    except BadCommand:
        raise
    except (DecodeError, Refusal, ValueError, KeyError, TypeError, OverflowError) as error:
        raise BadCommand(str(error)) from None


def _command(message: pb.CatalogueCommand) -> Command:
    match message.WhichOneof("kind"):
        case "register_node":
            node = message.register_node
            return RegisterNode(NodeRecord(node.node, node.address, node.node_uuid, expires=node.expires), node.closes)
        case "create_model":
            rule, groups = ShardingRule(message.placement_rule), tuple(message.placement_groups)
            return CreateModel(spec_from_proto(message.create_model), rule, groups)
        case "load_model":
            load = message.load_model
            rule, groups = ShardingRule(message.placement_rule), tuple(message.placement_groups)
            return LoadModel(spec_from_proto(load.spec), read(CheckpointOrigin, load), rule, load.changes, groups)
        case "reshape":
            return read(Reshape, message.reshape, nodes=tuple(map(protos.to_node, message.reshape.nodes)))
        case "move_ended":
            ended = message.move_ended
            group, members = protos.to_members(ended.members)
            return MoveEnded(ended.move, group, members, ended.done)
        case "group_shrunk":
            return GroupShrunk(*protos.to_members(message.group_shrunk))
        case None:
            raise BadCommand("an unknown kind of command")
        case plain:
            command: Command = read(_PLAIN[plain], getattr(message, plain))
            return command
