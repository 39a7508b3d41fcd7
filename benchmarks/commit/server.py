"""One benchmark node: a replicated counter on the same log, transport and runtime as `paramserver server`.

    python -m benchmarks.commit.server --node 1 --members 1=127.0.0.1:7101,2=... --data DIR [--groups 100]

Clients send their commands to group 1. The node prints `ready` once it accepts requests.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import os
import random
import signal
import struct
from array import array
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from typing import Any

import grpc
import grpc.aio

from benchmarks.commit import wire
from paramserver.common.allocator import collect_seldom, keep_memory
from paramserver.consensus.core.interface import Configuration, Entry, NodeId, ReplicaId
from paramserver.consensus.runtime import GroupHandle, NodeRuntime
from paramserver.consensus.runtime.interface import Applied, Committed, Outcome, Refused, TransferOutcome, Transferred
from paramserver.consensus.runtime.threads.fatal import end_process
from paramserver.consensus.runtime.threads.log_writer import ThreadLogWriter
from paramserver.consensus.runtime.threads.ticker import MonotonicClock, Ticker
from paramserver.consensus.runtime.threads.workers import NamedThreads
from paramserver.consensus.storage.filesystem import DirectoryLock, OsFileSystem
from paramserver.consensus.storage.identity import load_or_create
from paramserver.consensus.storage.snapshots import SnapshotFiles
from paramserver.consensus.storage.wal.wal import Wal
from paramserver.consensus.transport.grpc.arguments import server_options
from paramserver.consensus.transport.nodes import NodeTransport
from paramserver.consensus.transport.options import TransportOptions
from paramserver.net.channels import open_async_channel
from paramserver.server.config import NodeConfig

GROUP = 1
_STATE = struct.Struct("<QQ")


class Counter:
    """A `StateMachine` that counts the applied commands and their bytes."""

    def __init__(self) -> None:
        self.count = 0
        self.total_bytes = 0

    def apply(self, entry: Entry) -> int:
        self.count += 1
        self.total_bytes += len(entry.payload)
        return self.count

    def snapshot(self) -> Iterator[bytes]:
        yield _STATE.pack(self.count, self.total_bytes)

    def restore(self, chunks: Iterator[memoryview]) -> None:
        self.count, self.total_bytes = _STATE.unpack(b"".join(chunks))

    def size_bytes(self) -> int:
        return _STATE.size


class Listener:
    """A `GroupListener` that reports when this node becomes the leader, and ignores all other events."""

    def __init__(self, leading: Callable[[int], None]) -> None:
        self._leading = leading

    def leading(self, term: int) -> None:
        self._leading(term)

    def deposed(self, term: int) -> None: ...

    def leader_changed(self, leader: ReplicaId, term: int) -> None: ...

    def applied(self, batch: Sequence[Applied]) -> None: ...

    def restored(self, index: int) -> None: ...

    def handing_over(self, to: ReplicaId) -> None: ...

    def drained(self) -> bool:
        return True

    def note(self) -> bytes:
        return b""

    def noted(self, replica: ReplicaId, note: bytes) -> None: ...


class Responses:
    """The pending responses for one client. Responses of the same kind are sent in one message."""

    def __init__(self) -> None:
        self._waiting: dict[int, array[int]] = defaultdict(lambda: array("Q"))
        self.wake = asyncio.Event()

    def put(self, kind: int, number: int) -> None:
        self._waiting[kind].append(number)
        self.wake.set()

    def take(self) -> list[bytes]:
        waiting = list(self._waiting.items())
        self._waiting.clear()
        self.wake.clear()
        return [wire.encode_response(kind, numbers) for kind, numbers in waiting]


class CommitService:
    """The gRPC service that proposes the clients' commands to one group."""

    def __init__(self, runtime: NodeRuntime) -> None:
        self._runtime = runtime
        self._clients: set[Responses] = set()
        self.handle: GroupHandle | None = None
        self.counter = Counter()
        self.term = 0

    def handlers(self) -> grpc.GenericRpcHandler:
        return grpc.method_handlers_generic_handler(
            wire.SERVICE,
            {
                "Stream": grpc.stream_stream_rpc_method_handler(self._stream),
                "Unary": grpc.unary_unary_rpc_method_handler(self._unary),
                "Status": grpc.unary_unary_rpc_method_handler(self._status),
                "Transfer": grpc.unary_unary_rpc_method_handler(self._transfer),
            },
        )

    def leading(self, term: int) -> None:
        self.term = term
        for client in self._clients:
            client.put(wire.LEADING, term)

    def _group(self) -> GroupHandle:
        if self.handle is None:
            raise RuntimeError("the group has not been created yet")
        return self.handle

    async def _stream(self, requests: AsyncIterator[bytes], context: grpc.aio.ServicerContext[Any, Any]) -> None:
        responses = Responses()
        self._clients.add(responses)
        await context.send_initial_metadata(())
        writing = asyncio.create_task(self._write(responses, context))
        try:
            if self._group().ready_to_serve:
                responses.put(wire.LEADING, self.term)
            async for data in requests:
                self._propose(data, responses.put)
        finally:
            self._clients.discard(responses)
            writing.cancel()

    async def _write(self, responses: Responses, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        while True:
            await responses.wake.wait()
            for message in responses.take():
                await context.write(message)

    def _propose(self, data: bytes, put: Callable[[int, int], None]) -> None:
        handle = self._group()
        with self._runtime.event_scope():
            for number, payload, crc in wire.decode_commands(data):
                handle.propose(payload, crc, partial(_respond, put, number))

    async def _unary(self, data: bytes, context: grpc.aio.ServicerContext[Any, Any]) -> bytes:
        """Propose one command, and respond with its outcome."""
        done: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._propose(data, lambda kind, _: done.set_result(kind) if not done.done() else None)
        return wire.encode_response(await done, array("Q", [0]))

    async def _status(self, data: bytes, context: grpc.aio.ServicerContext[Any, Any]) -> bytes:
        handle = self._group()
        core = handle.status().core
        _, leader, term = handle.leader()
        return wire.to_json(
            {
                "leader": leader,
                "term": term,
                "serves": handle.ready_to_serve,
                "applied": core.applied_index if core is not None else 0,
                "count": self.counter.count,
                "bytes": self.counter.total_bytes,
                "leads": sum(group.ready_to_serve for group in self._runtime.groups.values()),
                "awake": sum(group.asleep is None for group in self._runtime.groups.values()),
            }
        )

    async def _transfer(self, data: bytes, context: grpc.aio.ServicerContext[Any, Any]) -> bytes:
        """Transfer leadership to the replica that the request names."""
        done: asyncio.Future[TransferOutcome] = asyncio.get_running_loop().create_future()
        self._group().transfer(wire.from_json(data)["to"], done.set_result)
        outcome = await done
        return wire.to_json({"transferred": isinstance(outcome, Transferred), "outcome": repr(outcome)})


def _respond(put: Callable[[int, int], None], number: int, outcome: Outcome) -> None:
    kind = wire.REFUSED if isinstance(outcome, Refused) else wire.UNKNOWN
    put(wire.COMMITTED if isinstance(outcome, Committed) else kind, number)


async def serve(config: NodeConfig, groups: int) -> None:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    transport_options = TransportOptions(message_bytes_max=wire.MESSAGE_BYTES_MAX)
    server = grpc.aio.server(options=server_options(transport_options))
    server.add_insecure_port(config.bind)
    directory, filesystem = config.data_dir, OsFileSystem()
    lock = DirectoryLock(directory)
    text = ",".join(f"{node}={address}" for node, address in sorted(config.members.items()))
    identity = load_or_create(filesystem, directory, hashlib.sha256(text.encode()).digest()[:16], config.node)
    identity.use_protocol(config.protocol)
    wal, recovery = Wal.open(filesystem, f"{directory}/wal", identity.identity(), config.wal_options())
    post = loop.call_soon_threadsafe
    writer = ThreadLogWriter(wal, post, flush_bytes_max=config.wal_options().flush_bytes_max)
    threads = NamedThreads(post)
    transport = NodeTransport(
        folder=identity,
        incarnation=recovery.incarnation,
        addresses=config.members,
        open_channel=open_async_channel,
        options=transport_options,
    )
    options = config.runtime_options()
    runtime = NodeRuntime(
        node=config.node,
        recovery=recovery,
        writer=writer,
        snapshots=SnapshotFiles(filesystem, f"{directory}/snapshots"),
        threads=threads,
        transport=transport,
        clock=MonotonicClock(),
        random=lambda _: random.Random(os.urandom(16)),
        options=options,
        fatal=end_process,
    )
    ticker = Ticker(runtime, tick_ms=options.tick_ms)
    service = CommitService(runtime)
    nodes = sorted(config.members)
    for group in range(GROUP, GROUP + groups):
        _add_group(runtime, service, group, config.node, nodes)
    service.handle = runtime.groups[GROUP]
    server.add_generic_rpc_handlers((transport.service.handlers(),))
    transport.listen()
    server.add_generic_rpc_handlers((service.handlers(),))
    try:
        await server.start()
        transport.start()
        await transport.introductions.introduced()
        runtime.start()
        ticker.start()
        print(f"ready node={config.node} ", flush=True)
        await stop.wait()
    finally:
        runtime.stop()
        ticker.stop()
        await server.stop(0.1)
        await transport.close()
        await loop.run_in_executor(None, writer.close)
        await loop.run_in_executor(None, threads.close)
        lock.release()


def _add_group(runtime: NodeRuntime, service: CommitService, group: int, node: NodeId, nodes: list[NodeId]) -> None:
    """Add a group. The preferred leader rotates through the nodes, starting with the first node for group 1."""
    offset = (group - GROUP) % len(nodes)
    first = group == GROUP
    runtime.add_group(
        group=group,
        replica=node,
        configuration=Configuration((*nodes[offset:], *nodes[:offset])),
        nodes={node: node for node in nodes},
        machine=service.counter if first else Counter(),
        listener=Listener(service.leading if first else lambda _: None),
    )


def parse_members(text: str) -> dict[NodeId, str]:
    pairs = (item.split("=", 1) for item in text.split(","))
    return {int(node): address for node, address in pairs}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--node", type=int, required=True)
    parser.add_argument("--members", type=parse_members, required=True)
    parser.add_argument("--data", required=True)
    parser.add_argument("--groups", type=int, default=1)
    parser.add_argument("--protocol", default="raft")
    options = parser.parse_args()
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    keep_memory()
    collect_seldom()
    # `paramserver server` reads the same variables. Tests set them because they share the CPU and disk.
    overrides = {
        name: os.environ.get(f"PARAMSERVER_{name.upper()}") for name in ("segment_bytes", "election_timeout_ms")
    }
    settings = {name: int(value) for name, value in overrides.items() if value}
    config = NodeConfig(
        node=options.node, members=options.members, data_dir=options.data, protocol=options.protocol, **settings
    )
    problems = config.validate()
    if problems:
        raise SystemExit("; ".join(problems))
    asyncio.run(serve(config, options.groups))


if __name__ == "__main__":
    main()
