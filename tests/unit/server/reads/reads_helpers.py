"""A pull service with a mock consensus group and a mock replica."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import Configuration
from paramserver.numerics.codecs import Codec
from paramserver.server.peers.groups import Groups, Hosted
from paramserver.server.reads.freshness import Freshness
from paramserver.server.reads.pull import PullRequirement, PullService, checked
from paramserver.server.shard.machine.encodings import EncodedBlock, Encodings
from paramserver.server.shard.reads.blocks import BlockRead, Value
from paramserver.wire.frames import BlockFrame

GROUP, REPLICA = 1, 2


@dataclass
class Core:
    applied_index: int = 10
    forgetful: bool = False


@dataclass
class Status:
    core: Core | None = field(default_factory=Core)
    problem: str = ""
    distrusted: str = ""


class Handle:
    """A mock group handle. Read index requests wait in `read_requests`, unless `answer` supplies a response."""

    has_had_leader = True

    def __init__(self) -> None:
        self.current = Status()
        self.read_requests: list[Callable[[Any], None]] = []
        self.answer: Any = None
        self.waiting_readers = 0

    def note_waiting_reader(self) -> None:
        self.waiting_readers += 1

    def status(self) -> Status:
        return self.current

    def readable_index(self) -> int | None:
        core, damaged = self.current.core, self.current.problem or self.current.distrusted
        return None if core is None or damaged or core.forgetful else core.applied_index

    def leader(self) -> tuple[int, int, int]:
        return 0, 0, 4

    def read_index(self, done: Callable[[Any], None]) -> None:
        self.read_requests.append(done)
        if self.answer is not None:
            done(self.answer)


class Waiter:
    def __init__(self, version: int, behind: int) -> None:
        self.version, self.behind = version, behind
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True


class Replica:
    """A mock replica whose blocks are at `version`. A read of a later version waits until the test calls `wake`."""

    term = 4
    leading_now = False

    def __init__(self) -> None:
        self.version = 5
        self.reads: list[BlockRead] = []
        self.wake: Callable[[], None] | None = None
        self.waiters: list[Waiter] = []

    def read(self, want: BlockRead, wake: Callable[[], None]) -> Any:
        self.reads.append(want)
        wanted = want.version if want.version is not None else want.min_version or 0
        if wanted > self.version:
            self.wake = wake
            self.waiters.append(Waiter(wanted, wanted - self.version))
            return self.waiters[-1]
        return Value(self.version, Encodings(np.zeros(1, np.float32), 0))

    def encoded(self, value: Value, codec: Codec, done: Callable[[EncodedBlock], None]) -> None:
        done(value.encodings.make(codec))


class World:
    def __init__(self) -> None:
        self.now_s = 100.0
        self.handle, self.replica = Handle(), Replica()
        layout = {GROUP: Configuration((1, 2, 3))}
        self.groups = Groups(node=2, addresses={1: "a:1", 2: "b:2", 3: "c:3"}, layout=layout)
        handle: Any = self.handle
        self.groups.hosted[GROUP] = Hosted(GROUP, REPLICA, handle, None)
        leaders: Any = {GROUP: self.replica}
        self.freshness = Freshness(self.groups)
        self.puller = PullService(self.groups, leaders, self.freshness)

    def pull(
        self, *, blocks: tuple[int, ...] = (0,), version: int = 0, time_left_s: float | None = None, **how: Any
    ) -> AsyncGenerator[BlockFrame]:
        wanted = PullRequirement(
            group=GROUP, model=1, generation=1, placement_epoch=1, blocks=blocks, version=version, exact=False, **how
        )
        return self.puller.frames(checked(wanted), time_left_s)

    async def frame(self, **how: Any) -> BlockFrame:
        async with contextlib.aclosing(self.pull(**how)) as frames:
            return await anext(frames)

    async def refusal(self, **how: Any) -> Refusal:
        with pytest.raises(Refusal) as caught:
            await self.frame(**how)
        return caught.value
