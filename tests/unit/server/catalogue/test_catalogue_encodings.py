"""Commands, snapshots and responses keep the bytes that servers of other releases expect.

`tests/compat/messages.json` was written by field-by-field conversions, independently of `wire/messages.py`. The fields
of each record have distinct values, so that a swapped or missing field changes the bytes.
"""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from paramserver.consensus.core.interface import Configuration
from paramserver.server.catalogue import commands, protos, snapshots, state
from paramserver.server.catalogue.locks.records import Locks, PassBarrier, QueueEntry
from paramserver.server.catalogue.models.sharding import ShardingRule
from paramserver.server.catalogue.placement import records
from paramserver.server.catalogue.sessions import CommandResult, SessionRecord
from paramserver.server.shard.machine import commands as shard
from paramserver.server.shard.machine.results import RejectReason, StatusResult, encode_result
from paramserver.wire.protos import RankView
from tests.unit.server.shard.kit import model_spec

RECORDED = Path(__file__).parents[3] / "compat" / "messages.json"

SPEC = model_spec(ranks=2, blocks=3)
VIEW = RankView(7, 8, (9, 10), (11, 12))
ORIGIN = shard.CheckpointOrigin(5, ((1, 0.5), (4, 0.25)))
NODES = tuple(
    state.NodeRecord(10 + node_state, f"h:{node_state:d}", b"u" * 16, node_state, node_state == 3)
    for node_state in state.NodeState
)
MEMBERS = records.GroupMembers(6, Configuration(voters=(1, 2, 3), next_replica=4))
ROUND = state.RoundRecord(1, 2, (state.Member(3, 4, 5, 6), state.Member(0, 0, 0)), (7, 8), ((0, 9), (10, 11)))
PLACEMENT = records.Placement(
    nodes={node.node: node for node in NODES},
    moves={
        1: records.Move(
            move=1,
            group=7,
            replica=3,
            to_node=4,
            to_uuid=b"to",
            to_address="h:4",
            old=5,
            from_node=6,
            from_uuid=b"from",
            stage=records.Stage.LEARN,
            cancelled=True,
            why="why",
        )
    },
    leftovers=(records.Leftover(1, 2, 3, b"left"),),
    groups={2: MEMBERS},
    next_replica={2: 70_000},
    next_move=8,
    directory=9,
    tokens={"t": state.AccessToken("t", b"digest", state.TokenRole.WORKER, "m*", 99)},
)
MODEL = state.ModelRecord(
    model=1,
    generation=2,
    spec=SPEC,
    shards=(state.ShardRecord(3, 1, 4, 2), state.ShardRecord(1, 0, 1)),
    placement_epoch=3,
    view=VIEW,
    leases=(state.Lease(4, 5, True), state.Lease()),
    created=frozenset({8, 1}),
    open=True,
    initialization=state.InitializationLease(6, 7),
    rates=(state.RateChange(1, 5, 0.5, state.RateStage.SETTLED),),
    pin=state.PinRecord(3, 4, 5, state.PinStage.PLACED),
    loaded=ORIGIN,
    published=(state.VersionRecord(1, 2, b"digest", b"layout", 3, 4, 5, 6),),
    rollbacks=9,
    rounds=(ROUND,),
)
BARE = {"generation": 1, "spec": SPEC, "shards": (), "placement_epoch": 1, "view": RankView(0, 0, ()), "leases": ()}
ANSWERS = ((2, CommandResult(True, "reason", "message", 3, 4, 5)), (3, CommandResult(False)))
CONTENTS = {
    "next_model": 4,
    "next_session": 5,
    "placement": PLACEMENT,
    "sessions": [SessionRecord(session=6, client=b"c", secret_digest=b"s", name="n", answers=ANSWERS, forgotten=1)],
    "models": [
        MODEL,
        state.ModelRecord(model=2, **BARE),
        state.ModelRecord(model=3, loaded=shard.CheckpointOrigin(0), **BARE),
    ],
    "leaving": [state.DeletedModel(3, 4, frozenset({8, 1}))],
    "locks": Locks(7, {"l": (QueueEntry("l", 6, 500, "client", b"s"),)}, {"b": PassBarrier("b", 2, 3)}),
}
CATALOGUE_COMMANDS = {
    "register node": commands.RegisterNode(state.NodeRecord(1, "h:1", b"uuid")),
    "create model": commands.CreateModel(SPEC, ShardingRule.STRIPES),
    "load model": commands.LoadModel(SPEC, ORIGIN),
    "reshape": records.Reshape("why", NODES, (records.WantedMove(1, 2, 3, 4, b"from", 5),), (7, 6)),
    "empty reshape": records.Reshape(""),
    "move advanced": records.MoveAdvanced(1, records.Stage.SWAP),
    "move ended": records.MoveEnded(1, 2, MEMBERS, True),
    "set roster": commands.SetRoster(1, 2, 3, 4, ROUND.members, ROUND.before),
    "restore history": commands.RestoreHistory(1, 2, (ROUND,), (4, 3)),
    "take cut": commands.TakeCut(1, (commands.PinModel(2, 3, 4), commands.PinModel(0, 0, 0))),
    "empty cut": commands.TakeCut(0, ()),
}
CREATE = {"model": 1, "generation": 2, "spec": SPEC, "first_block": 3, "blocks": 4, "placement_epoch": 5}
SHARD_COMMANDS = {
    "create shard": shard.CreateShard(**CREATE, part=6, parts=7, revised=True, stride=8),
    "load shard": shard.CreateShard(**CREATE, loaded=ORIGIN),
    "open shard": shard.OpenShard(model=1, generation=2, epoch=3, check_only=True),
    "set view": shard.SetView(model=1, generation=2, view=VIEW),
    "empty view": shard.SetView(model=0, generation=0, view=RankView(0, 0, ())),
    "apply staged": shard.ApplyStaged(model=1, generation=2, view=3, step=4, norm=0.5, blocks=(6, 5)),
}
RESULT = StatusResult(
    model=1,
    ok=True,
    reason=RejectReason.PASSED,
    message="m",
    lowest_version=2,
    highest_version=3,
    view=4,
    ahead=((5, 6),),
)


def envelope(command):
    return commands.CommandEnvelope(command, 21, 22, b"secret")


def encodings():
    return {
        **{name: commands.encode(envelope(command)) for name, command in CATALOGUE_COMMANDS.items()},
        **{name: shard.encode(command) for name, command in SHARD_COMMANDS.items()},
        "snapshot": b"".join(snapshots.write(**CONTENTS)),
        "directory": protos.from_directory(PLACEMENT).SerializeToString(),
        "description": protos.from_model(MODEL).SerializeToString(),
        "shard result": encode_result(RESULT),
    }


@pytest.fixture
def recorded():
    return {name: bytes.fromhex(text) for name, text in json.loads(RECORDED.read_text()).items()}


def test_encoding_gives_the_recorded_bytes(recorded):
    assert encodings() == recorded


def test_decoding_the_recorded_bytes_gives_the_records(recorded):
    for name, command in CATALOGUE_COMMANDS.items():
        assert commands.decode(recorded[name]) == envelope(command)
    for name, command in SHARD_COMMANDS.items():
        assert shard.decode(recorded[name]) == command
    assert snapshots.read([recorded["snapshot"]]) == snapshots.CatalogueContents(**CONTENTS)


def test_a_snapshot_keeps_a_models_origin_in_the_same_format(recorded):
    """Older servers must still read the snapshot, so its header stays the same."""
    contents = {**CONTENTS, "models": [replace(MODEL, model=9, origin=5)]}
    written = b"".join(snapshots.write(**contents))
    assert snapshots.read([written]).models == contents["models"]
    header_end = 4 + int.from_bytes(written[:4], "little")
    assert written[:header_end] == recorded["snapshot"][:header_end]
