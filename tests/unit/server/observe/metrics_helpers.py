"""Mock shards and a mock clock for rendering Prometheus metrics without a server."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from paramserver.common.errors import Reason
from paramserver.model.run_versions import RUN_LAYOUT, Label, tensor_name
from paramserver.model.spec import Mode
from paramserver.server.catalogue.state import Member, RoundRecord
from paramserver.server.observe.disk_space import DiskSpace, Space
from paramserver.server.observe.load import Load
from paramserver.server.observe.metrics import GAUGES, Metrics
from paramserver.server.observe.reads import read_labels
from paramserver.server.observe.steps import StepFigures
from paramserver.server.shard.machine.rank_values import NO_VALUES, RankValues
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.offsets import Progress
from paramserver.wire.records import POSITION_BYTES_MAX, POSITION_KEY, Record
from paramserver.worker import plain_data
from tests.unit.cli.job_helpers import job_with_straggler


class Clock:
    def __init__(self) -> None:
        self.now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def shard(model: int, name: str, version: int = 0, mode: Mode = Mode.FIXED) -> Any:
    create = SimpleNamespace(model=model, spec=SimpleNamespace(name=name, mode=mode))
    info, blocks = SimpleNamespace(create=create, is_open=True), [SimpleNamespace(version=version)]
    return SimpleNamespace(info=info, block_versions=blocks, values=NO_VALUES)


def metrics(shards: list[Any], load: Load, steps: StepFigures) -> Metrics:
    async def status(request: pb.StatusRequest) -> pb.NodeStatus:
        assert request.brief
        return pb.NodeStatus(node=1, state="serving")

    return Metrics(
        status=status,
        counters=lambda: {"refused_busy": 2, "pushes_refused_busy": 1, "rejected_model_7_rank_3": 1},
        gauges=dict,
        shards=lambda: shards,
        leaderships={1: 2},
        groups=(0, 1),
        load=load,
        steps=steps,
        disk=DiskSpace("nowhere", log="wal", snapshots="snapshots"),
    )


def full_scrape() -> str:
    """Return a scrape that contains every metric at least once."""
    steps, load = StepFigures(Clock()), Load()
    load.stream(1, 7).pushed(10)
    load.push_streams[7] += 1
    lookup = read_labels("mine", "lookup", linearizable=True)
    load.reads.served(lookup, 0.001, 1)
    load.reads.rejected(lookup, Reason.BUSY)
    steps.contributed(7, 0, first=True, last=True)
    state = pb.GroupState(group=1, role="leader", serving=True)
    state.members.add(node=1)
    state.tables.add(model_name="mine", table="ids")

    async def status(_: pb.StatusRequest) -> pb.NodeStatus:
        return pb.NodeStatus(node=1, state="serving", groups=[state], pace=pb.NodePace(peers=[pb.PeerPace(node=2)]))

    steps.applied_late(8, 0, 1)
    streamed = asynchronous_shard(8, "async", (1,))
    position = plain_data.dumps(Progress(source="clicks", offsets={0: 5}).as_position(), "", POSITION_BYTES_MAX)
    record = Record(POSITION_KEY, 0, 0, plain_data.dumps((None, position), "", POSITION_BYTES_MAX))
    streamed.values = RankValues.of((), [record])
    collector = metrics([shard(7, "mine"), streamed], load, steps)
    collector._status = status
    rounds = (
        RoundRecord(3, 4, (Member(1, 1, 1),), late=(0,)),
        RoundRecord(4, 5, (Member(0, 1, 1), Member(2, 1, 1)), late=(1,)),
    )
    spec, leases = SimpleNamespace(name="mine", mode=Mode.ROUNDS), [SimpleNamespace(held=at < 2) for at in range(3)]
    model: Any = SimpleNamespace(model=7, spec=spec, rounds=rounds, published=(), leases=leases)
    label = SimpleNamespace(name=tensor_name([Label(step=5, size=100, time=1_800_000_000)], 1))
    spec = SimpleNamespace(name="run@5", mode=Mode.PUBLISHED, tensors=[label])
    stored = SimpleNamespace(model=10, spec=spec, rounds=(), published=())
    version, lease = SimpleNamespace(layout=RUN_LAYOUT, weights=10), SimpleNamespace(held=True)
    spec = SimpleNamespace(name="run", mode=Mode.PUBLISHED)
    run = SimpleNamespace(model=9, spec=spec, rounds=(), published=[version], leases=[lease])
    collector._catalogue = lambda: [model, run, stored]
    collector._jobs = lambda _: [job_with_straggler()]
    collector._holders = lambda: {1, 2}
    collector._gauges = lambda: dict.fromkeys(GAUGES, 1.0)
    collector._disk.seen = Space(1, 1, 1, 1)
    return asyncio.run(collector.text()).decode()


def asynchronous_shard(model: int, name: str, clocks: tuple[int, ...]) -> Any:
    mock_shard = shard(model, name, sum(clocks), Mode.ASP)
    mock_shard.info.index_of, mock_shard.block_versions[0].clocks = lambda block: block, clocks
    return mock_shard
