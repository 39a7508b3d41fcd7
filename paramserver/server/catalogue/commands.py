"""Commands of group 0's log: their bytes, and the values they decode to.

A command is the bytes 0x20 0x01 (kind: catalogue; format version 1) and a serialized `CatalogueCommand`. Invariant:
`decode` raises `BadCommand` for anything else, and never allocates more than a small multiple of what it was given.
Protobuf stops here: the machine sees the frozen values below.
"""

from __future__ import annotations

from typing import Any, TypeAlias

from google.protobuf.message import DecodeError

from paramserver.common.errors import Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Payload
from paramserver.model.spec import ModelSpec
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.locks.records import AcquireLock, EndClaim, LockCommand, PassBarrier, RaiseLockToken
from paramserver.server.catalogue.models.sharding import ShardingRule
from paramserver.server.catalogue.placement.records import (
    LeftoverDeleted,
    MoveAdvanced,
    MoveEnded,
    NodeRemoved,
    PlacementCommand,
    Reshape,
)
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
from paramserver.server.messages import fill, read
from paramserver.server.shard.commands import CheckpointOrigin, ReviseTables
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.block_runs import Runs
from paramserver.wire.protos import spec_from_proto, spec_to_proto

PREFIX = b"\x20\x01"
COMMAND_BYTES_MAX = 2 << 20
"""A serialized command; the largest is a model's spec."""


class BadCommand(ValueError):
    """The bytes are no command of this format."""


@dataclass(frozen=True, slots=True)
class OpenSession:
    client: bytes
    secret_digest: bytes
    name: str


@dataclass(frozen=True, slots=True)
class RegisterNode:
    node: NodeRecord


@dataclass(frozen=True, slots=True)
class CreateModel:
    """`rule`: how its blocks are placed. Older logs hold commands without one, and keep what was made of them."""

    spec: ModelSpec
    rule: ShardingRule = ShardingRule.BY_BYTES


@dataclass(frozen=True, slots=True)
class LoadModel:
    """Create a new generation of the named model, or its first, to be filled from a checkpoint."""

    spec: ModelSpec
    loaded: CheckpointOrigin
    rule: ShardingRule = ShardingRule.BY_BYTES


@dataclass(frozen=True, slots=True)
class DeleteModel:
    """`force`: even if workers hold ranks of it. `loading`: give up a load, unless the model is open by now."""

    model: int
    generation: int
    force: bool = False
    loading: bool = False


@dataclass(frozen=True, slots=True)
class ShardDeleted:
    """The leader's report: the group has dropped the model."""

    model: int
    group: int


@dataclass(frozen=True, slots=True)
class ShardCreated:
    """The leader's report: the group has its shard of the model."""

    model: int
    generation: int
    group: int


@dataclass(frozen=True, slots=True)
class ClaimInitialization:
    model: int
    generation: int


@dataclass(frozen=True, slots=True)
class ModelOpened:
    """Every data group said that it holds values of `epoch` in all blocks: the decision to open."""

    model: int
    generation: int
    epoch: int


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
    """Proposed by group 0's leader by its own clock; refused if the epoch moved on."""

    model: int
    rank: int
    lease_epoch: int
    initialization: bool = False


@dataclass(frozen=True, slots=True)
class ChangeRate:
    """A request: the learning rate from `step` on, or from a later one if training goes past it meanwhile."""

    model: int
    generation: int
    learning_rate: float
    step: int


@dataclass(frozen=True, slots=True)
class RateAdvanced:
    """The leader's report on the change under way: it is raised to `step`, or all groups hold there, or have it."""

    model: int
    generation: int
    number: int
    step: int
    stage: RateStage


@dataclass(frozen=True, slots=True)
class PinModel:
    """A request: keep version `step` of every block, or of a later step if training goes past it meanwhile."""

    model: int
    generation: int
    step: int


@dataclass(frozen=True, slots=True)
class PinAdvanced:
    """The leader's report: the pin is raised to `step`, or all groups have it, or its time is over."""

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
    """Open the model `weights`, which is complete, and make it version `version` of `model` for all readers."""

    model: int
    generation: int
    lease_epoch: int
    """Of rank 0, which only the publisher holds."""
    weights: int
    weights_epoch: int
    version: int
    digest: bytes
    layout: bytes
    size: int
    keep: int
    """Whole versions, this one among them."""
    delta: int = 0
    """As `weights`: the difference from the newest version; 0: none."""
    delta_epoch: int = 0
    delta_size: int = 0
    keep_deltas: int = 0
    keep_bytes: int = 0
    """Of whole versions and deltas together; 0: no bound."""
    held: bytes = b""
    """Versions that are being read now, as the leader knows: ids of their weights and deltas, 8 bytes
    each."""
    later_whole: int = 0
    """As `weights`: the whole of version `later_version`, which was published as a delta; 0: none."""
    later_epoch: int = 0
    later_version: int = 0
    parts: int = 0
    """Of a whole: how many parts hold this version; 0: it has none, or some node does not know of them."""
    of_whole: bool = False
    """It is a part, which keeps what readers have of the whole: set by the leader once every node knows that."""


@dataclass(frozen=True, slots=True)
class RollBack:
    """Make a version that is kept the newest one, in a new epoch."""

    model: int
    generation: int
    lease_epoch: int
    version: int
    rollbacks: int = 0
    """Of which the caller knows."""
    together: bool = False
    """The whole and all its parts: set by the leader once every node knows that."""
    discard: bool = False
    """Instead of a rollback, drop the versions of parts that are newer than the whole. `version` is ignored."""


@dataclass(frozen=True, slots=True)
class SetRoster:
    """Who contributes to a round. `view`: the number of the one that the proposer saw, which the roster follows. No
    members: the round's roster ends, and is to be made again. `before`: blocks that had had the round when it
    ended."""

    model: int
    generation: int
    view: int
    round: int
    members: tuple[Member, ...]
    before: Runs = ()


@dataclass(frozen=True, slots=True)
class RestoreHistory:
    """What a restored model was in the cluster before. `epochs`: of each published version that it has."""

    model: int
    generation: int
    rounds: tuple[RoundRecord, ...] = ()
    epochs: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class TakeCut:
    """Pin all these models for `session`, or none. Its pins of before end."""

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
"""Deduplicated by (session, sequence)."""
Command: TypeAlias = (
    ClientCommand
    | OpenSession
    | RegisterNode
    | ShardCreated
    | ShardDeleted
    | ExpireLease
    | RateAdvanced
    | PinAdvanced
    | SetRoster
    | RestoreHistory
    | TakeCut
    | ReviseTables
    | PlacementCommand
    | AccessToken
    | RevokeToken
    | LockCommand
)
"""Without a session: idempotent by itself."""


@dataclass(frozen=True, slots=True)
class CommandEnvelope:
    """`session` 0: from a server, not from a client."""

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
}
"""By its name in `CatalogueCommand`: each command whose message has its fields. The others are written out below."""
_PLAIN_NAMES = {kind: name for name, kind in _PLAIN.items()}


def encode(envelope: CommandEnvelope) -> bytes:
    message = pb.CatalogueCommand(
        session=envelope.session, sequence=envelope.sequence, secret_digest=envelope.secret_digest
    )
    match envelope.command:
        case RegisterNode(node):
            message.register_node.CopyFrom(
                pb.RegisterNode(node=node.node, address=node.address, node_uuid=node.node_uuid)
            )
        case CreateModel(spec, rule):
            message.create_model.CopyFrom(spec_to_proto(spec))
            message.placement_rule = int(rule)
        case LoadModel(spec, loaded, rule):
            rates = protos.from_rates(loaded.rates)
            message.load_model.CopyFrom(pb.LoadModelWish(spec=spec_to_proto(spec), step=loaded.step, rates=rates))
            message.placement_rule = int(rule)
        case Reshape() as reshape:
            message.reshape.CopyFrom(protos.from_reshape(reshape))
        case MoveEnded(move, group, members, done):
            message.move_ended.CopyFrom(pb.MoveEnded(move=move, members=protos.from_members(group, members), done=done))
        case SetRoster() as roster:
            on_it = [protos.from_roster_member(member) for member in roster.members]
            message.set_roster.CopyFrom(
                pb.SetRoster(
                    model=roster.model,
                    generation=roster.generation,
                    view=roster.view,
                    round=roster.round,
                    members=on_it,
                    before=protos.from_blocks(roster.before),
                )
            )
        case RestoreHistory() as history:
            message.restore_history.CopyFrom(
                pb.RestoreHistory(
                    model=history.model,
                    generation=history.generation,
                    rounds=map(protos.from_round, history.rounds),
                    epochs=history.epochs,
                )
            )
        case TakeCut(session, wishes):
            pins = [pb.PinWish(model=one.model, generation=one.generation, step=one.step) for one in wishes]
            message.take_cut.CopyFrom(pb.TakeCut(session=session, pins=pins))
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
            return RegisterNode(NodeRecord(node.node, node.address, node.node_uuid))
        case "create_model":
            return CreateModel(spec_from_proto(message.create_model), ShardingRule(message.placement_rule))
        case "load_model":
            load = message.load_model
            loaded = CheckpointOrigin(load.step, protos.to_rates(load.rates))
            return LoadModel(spec_from_proto(load.spec), loaded, ShardingRule(message.placement_rule))
        case "reshape":
            return protos.to_reshape(message.reshape)
        case "move_ended":
            ended = message.move_ended
            group, members = protos.to_members(ended.members)
            return MoveEnded(ended.move, group, members, ended.done)
        case "set_roster":
            roster = message.set_roster
            on_it, before = protos.to_roster(roster.members), protos.to_blocks(roster.before)
            return SetRoster(roster.model, roster.generation, roster.view, roster.round, on_it, before)
        case "restore_history":
            return history_of(message.restore_history)
        case "take_cut":
            cut = message.take_cut
            return TakeCut(cut.session, tuple(PinModel(one.model, one.generation, one.step) for one in cut.pins))
        case None:
            raise BadCommand("an unknown kind of command")
        case plain:
            command: Command = read(_PLAIN[plain], getattr(message, plain))
            return command


def history_of(message: pb.RestoreHistory) -> RestoreHistory:
    rounds = tuple(map(protos.to_round, message.rounds))
    return RestoreHistory(message.model, message.generation, rounds, tuple(message.epochs))
