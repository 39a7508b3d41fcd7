"""Requests that create and delete a node's replicas, and updates of its node directory.

Each group runs one request at a time. A request finishes even if its caller cancels.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import Configuration, Home
from paramserver.consensus.runtime.interface import Refused
from paramserver.consensus.storage.errors import StorageFailed, StorageFull
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.bootstrap import layout
from paramserver.server.catalogue.state import NodeRecord, NodeState
from paramserver.server.hosting import Hosting
from paramserver.server.peers.groups import Groups
from paramserver.v1 import paramserver_pb2 as pb

MEMBERS = {1: "h:1", 2: "h:2", 3: "h:3"}
NEW = 70_000
LEARNER = Configuration(voters=(1, 2, 3), learners=(), homes=(Home(NEW, 4, b"u" * 16, "h:4"),))


@dataclass
class SlowRuntime:
    """A mock runtime whose operations finish when the test calls the callbacks in `waiting`."""

    creations: dict[int, Any] = field(default_factory=dict)
    groups: dict[int, Any] = field(default_factory=dict)
    requests: list[tuple[str, int, int]] = field(default_factory=list)
    waiting: list[Callable[[Any], None]] = field(default_factory=list)
    avoided: tuple[int, ...] = ()

    def create_replica(self, *, group: int, replica: int, done: Callable[[Any], None], **_: Any) -> None:
        self.requests.append(("create", group, replica))
        self.groups[group] = SimpleNamespace(problem="")
        self.waiting.append(done)

    def delete_replica(self, group: int, replica: int, done: Callable[[Any], None]) -> None:
        self.requests.append(("delete", group, replica))
        self.waiting.append(done)

    def avoid(self, nodes: Any) -> None:
        self.avoided = tuple(nodes)


class NoPeers:
    async def admit(self, node: int, address: str, uuid: bytes) -> None: ...

    async def dismiss(self, node: int) -> None: ...


@dataclass
class Joined:
    uuid: bytes = b"u" * 16
    joined: bool = True
    activated: bool = False
    founding: bytes = b""

    def activate(self, admitted_at: int) -> None:
        self.activated = True


@dataclass
class Harness:
    runtime: SlowRuntime = field(default_factory=SlowRuntime)
    created: list[tuple[int, int]] = field(default_factory=list)
    removed_groups: list[int] = field(default_factory=list)
    save: Callable[[pb.Directory], None] = lambda directory: None

    def __post_init__(self) -> None:
        self.groups = Groups(node=4, addresses={**MEMBERS, 4: "h:4"}, layout=layout(MEMBERS))
        runtime: Any = self.runtime
        self.hosting = Hosting(
            groups=self.groups,
            runtime=runtime,
            peers=NoPeers(),
            folder=Joined(),
            new_replica=self._new_replica,
            save=self.save,
            replica_gone=self.removed_groups.append,
            changed=lambda version: None,
        )

    def _new_replica(self, group: int, replica: int) -> Any:
        self.created.append((group, replica))
        return object(), object()


def directory_of(version, records) -> pb.Directory:
    return pb.Directory(version=version, nodes=map(protos.from_node, records))


async def run_pending_tasks() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


def test_cancelled_create_still_completes_exactly_once() -> None:
    """The caller cancels and retries. One replica is created and registered, so none runs untracked."""

    async def scenario() -> None:
        harness = Harness()
        harness.hosting.begin()
        first = asyncio.ensure_future(harness.hosting.create(1, NEW, LEARNER))
        await run_pending_tasks()
        first.cancel()
        again = asyncio.ensure_future(harness.hosting.create(1, NEW, LEARNER))
        await run_pending_tasks()
        assert harness.runtime.requests == [("create", 1, NEW)]
        assert harness.created == [(1, NEW)]
        harness.runtime.waiting.pop()("made")
        await again
        assert harness.groups.hosted[1].replica == NEW
        assert harness.removed_groups == []
        await harness.hosting.create(1, NEW, LEARNER)  # The replica already exists.
        assert len(harness.runtime.requests) == 1

    asyncio.run(scenario())


def test_concurrent_request_for_the_same_group_is_rejected() -> None:
    """While a replica is being created, other create and delete requests fail. When that creation fails, it is
    cleaned up.
    """

    async def scenario() -> None:
        harness = Harness()
        harness.hosting.begin()
        first = asyncio.ensure_future(harness.hosting.create(1, NEW, LEARNER))
        await run_pending_tasks()
        with pytest.raises(Refusal, match="another replica") as caught:
            await harness.hosting.create(1, NEW + 1, LEARNER)
        assert caught.value.retryable
        with pytest.raises(Refusal, match="another replica"):
            await harness.hosting.delete(1, NEW)
        harness.runtime.waiting.pop()(Refused(0, 0, busy=True, reason="not now"))
        with pytest.raises(Refusal, match="not now"):
            await first
        assert harness.removed_groups == [1]
        assert harness.groups.hosted == {}

    asyncio.run(scenario())


def test_cancelled_delete_still_removes_the_replica() -> None:
    """The caller cancels before the runtime has finished the deletion. The node still unregisters the replica."""

    async def scenario() -> None:
        harness = Harness()
        harness.hosting.begin()
        creation = asyncio.ensure_future(harness.hosting.create(1, NEW, LEARNER))
        await run_pending_tasks()
        harness.runtime.waiting.pop()("made")
        await creation
        deletion = asyncio.ensure_future(harness.hosting.delete(1, NEW))
        await run_pending_tasks()
        deletion.cancel()
        await run_pending_tasks()
        harness.runtime.waiting.pop()("deleted")
        await run_pending_tasks()
        assert harness.removed_groups == [1]
        assert harness.groups.hosted == {}

    asyncio.run(scenario())


def test_starting_node_rejects_create_with_a_retryable_error() -> None:
    async def scenario() -> None:
        harness = Harness()
        with pytest.raises(Refusal, match="node 4 is starting") as caught:
            await harness.hosting.create(1, NEW, LEARNER)
        assert caught.value.retryable

    asyncio.run(scenario())


def nodes(*states: tuple[int, NodeState]) -> tuple[NodeRecord, ...]:
    return tuple(NodeRecord(node, f"h:{node}", b"u" * 16 if node == 4 else bytes(16), state) for node, state in states)


def test_nodes_marked_no_leaders_are_avoided_as_leaders() -> None:
    """A node directory update marks nodes 2 and 3. The consensus runtime receives exactly those as nodes to avoid."""

    async def scenario() -> None:
        harness = Harness()
        states = (
            (1, NodeState.ACTIVE),
            (2, NodeState.NO_LEADERS),
            (3, NodeState.NO_LEADERS),
            (4, NodeState.ACTIVE),
        )
        await harness.hosting.adopt(directory_of(2, nodes(*states)))
        assert harness.runtime.avoided == (2, 3)

    asyncio.run(scenario())


def test_node_remembers_that_it_was_removed() -> None:
    """Node 4 receives a node directory that lists it as removed. It then reports itself as removed."""

    async def scenario() -> None:
        harness = Harness()
        node = pb.NodeDescription(node=4, address="h:4", node_uuid=b"u" * 16, state=pb.NODE_REMOVED)
        await harness.hosting.remember(pb.Directory(version=3, nodes=[node]))
        assert harness.hosting.removed

    asyncio.run(scenario())


def test_node_directory_update_is_applied_despite_a_full_disk(caplog: pytest.LogCaptureFixture) -> None:
    """Saving the update fails, but the node still learns that it is draining. Operators need this to recover from a
    full disk.
    """

    def no_space(directory: pb.Directory) -> None:
        raise StorageFull("no space for data/directory")

    async def scenario() -> None:
        harness = Harness(save=no_space)
        harness.hosting.begin()
        nodes = tuple(NodeRecord(node, f"h:{node}", b"u" * 16) for node in (1, 2, 3))
        me = NodeRecord(4, "h:4", b"u" * 16, NodeState.DRAINING)
        await harness.hosting.adopt(directory_of(7, (*nodes, me)))
        assert harness.groups.directory == 7
        assert harness.runtime.avoided == (4,)

    asyncio.run(scenario())
    assert "no space for data/directory" in caplog.text
    assert "Traceback" not in caplog.text


def test_a_full_disk_makes_the_leader_repeat_a_node_list_that_removes_a_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_space(self: NoPeers, node: int) -> None:
        raise StorageFailed("writing identity: no space left")

    monkeypatch.setattr(NoPeers, "dismiss", no_space)
    told = directory_of(2, nodes((1, NodeState.REMOVED), (4, NodeState.ACTIVE)))
    with pytest.raises(Refusal, match="no space left") as caught:
        asyncio.run(Harness().hosting.adopt(told))
    assert caught.value.retryable
