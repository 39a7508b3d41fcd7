"""Complete consensus nodes in one event loop, with real gRPC, files and threads."""

import asyncio
import random
from contextlib import suppress
from pathlib import Path

import grpc.aio

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import Configuration, NodeId
from paramserver.consensus.core.raft import RaftConfig
from paramserver.consensus.runtime import NodeRuntime, RuntimeOptions
from paramserver.consensus.runtime.interface import Outcome, Refused
from paramserver.consensus.runtime.threads.log_writer import ThreadLogWriter
from paramserver.consensus.runtime.threads.ticker import MonotonicClock, Ticker
from paramserver.consensus.runtime.threads.workers import NamedThreads
from paramserver.consensus.storage.filesystem import OsFileSystem
from paramserver.consensus.storage.identity import load_or_create
from paramserver.consensus.storage.options import WalOptions
from paramserver.consensus.storage.snapshots import SnapshotFiles
from paramserver.consensus.storage.wal.wal import Wal
from paramserver.consensus.transport.grpc.arguments import server_options
from paramserver.consensus.transport.nodes import NodeTransport
from paramserver.net.channels import open_async_channel
from tests.unit.consensus.runtime.cluster import Journal, Listener
from tests.unit.consensus.transport.network import CLUSTER, FAST, addresses, until

SEGMENT_BYTES = 1 << 20
PATIENT = RuntimeOptions(raft=RaftConfig(election_timeout_ms=1000), storage_stall_ms=60_000, prefer_after_ms=600_000)
"""Long timeouts. All nodes share the test's thread, so a busy machine could otherwise cause an election and leave a
proposal's outcome unknown.
"""
GROUP = 1


class FullNode:
    def __init__(self, node: NodeId, members: dict[NodeId, str], directory: Path, options: RuntimeOptions) -> None:
        self.node = node
        self.members = members
        self.errors: list[BaseException] = []
        loop = asyncio.get_running_loop()
        filesystem, path = OsFileSystem(), str(directory / f"node-{node}")
        self.identity = load_or_create(filesystem, path, CLUSTER, node)
        wal, recovery = Wal.open(
            filesystem,
            f"{path}/wal",
            self.identity.identity(),
            WalOptions(segment_bytes=SEGMENT_BYTES, reserve_bytes=1 << 18),
        )
        self.writer = ThreadLogWriter(wal, loop.call_soon_threadsafe, fatal=self.errors.append)
        self.threads = NamedThreads(loop.call_soon_threadsafe, fatal=self.errors.append)
        self.transport = NodeTransport(
            folder=self.identity,
            incarnation=recovery.incarnation,
            addresses=members,
            open_channel=open_async_channel,
            options=FAST,
        )
        self.runtime = NodeRuntime(
            node=node,
            recovery=recovery,
            writer=self.writer,
            snapshots=SnapshotFiles(filesystem, f"{path}/snapshots"),
            threads=self.threads,
            transport=self.transport,
            clock=MonotonicClock(),
            random=lambda group: random.Random(node * 1000 + group),
            options=options,
            fatal=self.errors.append,
        )
        self.machine, self.listener = Journal(), Listener()
        self.handle = self.runtime.add_group(
            group=GROUP,
            replica=node,
            configuration=Configuration(tuple(sorted(members))),
            nodes={member: member for member in members},
            machine=self.machine,
            listener=self.listener,
        )
        self.ticker = Ticker(self.runtime, tick_ms=options.tick_ms)
        self.server = grpc.aio.server(options=server_options(FAST))
        self.server.add_generic_rpc_handlers((self.transport.service.handlers(),))
        self.transport.listen()
        self.server.add_insecure_port(members[node])

    async def start(self) -> None:
        await self.server.start()
        self.transport.start()
        await self.transport.introductions.introduced()
        self.runtime.start()
        self.ticker.start()

    async def stop(self) -> None:
        """Stop abruptly, without draining requests or transferring leadership."""
        self.ticker.stop()
        self.runtime.stop()
        await self.server.stop(None)
        await self.transport.close()
        await asyncio.to_thread(self.writer.close)
        await asyncio.to_thread(self.threads.close)


class FullCluster:
    def __init__(self, directory: Path, options: RuntimeOptions | None = None, count: int = 3) -> None:
        self.data_directory = directory
        self.options = options or PATIENT
        self.members = addresses(count)
        self.nodes: dict[NodeId, FullNode] = {}

    async def __aenter__(self) -> FullCluster:
        for node in self.members:
            self.nodes[node] = FullNode(node, self.members, self.data_directory, self.options)
        await asyncio.gather(*(node.start() for node in self.nodes.values()))
        return self

    async def __aexit__(self, *_: object) -> None:
        for node in list(self.nodes.values()):
            with suppress(Exception):
                await node.stop()
            assert node.errors == []

    async def start(self, node: NodeId) -> FullNode:
        started = self.nodes[node] = FullNode(node, self.members, self.data_directory, self.options)
        await started.start()
        return started

    async def stop(self, node: NodeId) -> None:
        await self.nodes.pop(node).stop()

    async def leader(self) -> FullNode:
        await until(lambda: sum(node.handle.ready_to_serve for node in self.nodes.values()) == 1)
        return next(node for node in self.nodes.values() if node.handle.ready_to_serve)

    async def propose(self, payload: bytes) -> Outcome:
        """Propose a command, and retry if it is rejected. On a busy machine, the leader may change at any time."""
        while True:
            leader = await self.leader()
            outcome: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
            leader.handle.propose(payload, crc32c(payload), outcome.set_result)
            if not isinstance(result := await outcome, Refused):
                return result
            await asyncio.sleep(0.002)

    def agree(self, count: int) -> bool:
        """Return whether all running nodes have applied the same `count` commands."""
        states = {tuple(node.machine.commands) for node in self.nodes.values()}
        return len(states) == 1 and len(next(iter(states))) == count
