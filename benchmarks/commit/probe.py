"""A client that always has one command in flight to the current leader, and records when each is committed.

    python -m benchmarks.commit.probe --addresses 1=HOST:PORT,2=... --record FILE

It keeps a stream open to every node. A new leader announces itself on its stream, so the client does not poll. The
record has one row per commit, with the time from `time.monotonic()` and the node that responded.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import struct
import time
from pathlib import Path
from typing import BinaryIO

import grpc
import grpc.aio

from benchmarks.commit import wire
from benchmarks.commit.client import Call, channel_to
from benchmarks.commit.server import parse_members
from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import NodeId

ROW = struct.Struct("<dI")
PAYLOAD = bytes(100)
CRC = crc32c(PAYLOAD)
RETRY_S = 0.001
"""The delay before retrying a command that the leader rejected because it is busy or transferring leadership."""
RECONNECT_S = 0.05


class Probe:
    def __init__(self, record: BinaryIO) -> None:
        self._record = record
        self._calls: dict[NodeId, Call] = {}
        self._leader: NodeId = 0
        self._term = 0
        self._number = 0

    async def follow(self, node: NodeId, address: str) -> None:
        """Keep a stream to the node open, and reconnect whenever it fails."""
        while True:
            async with channel_to(address) as channel:
                call: Call = channel.stream_stream(f"/{wire.SERVICE}/Stream")()
                try:
                    await call.wait_for_connection()
                    self._calls[node] = call
                    while isinstance(data := await call.read(), bytes):
                        await self._handle_response(node, data)
                except grpc.RpcError:
                    pass
                finally:
                    self._calls.pop(node, None)
                    if self._leader == node:
                        self._leader = 0
            await asyncio.sleep(RECONNECT_S)

    async def _handle_response(self, node: NodeId, data: bytes) -> None:
        kind, numbers = wire.decode_response(data)
        if kind == wire.LEADING:
            if numbers[0] >= self._term:
                self._term, self._leader = numbers[0], node
                await self._send()
            return
        if numbers[-1] != self._number:
            return  # This command was abandoned when another leader announced itself.
        if kind == wire.COMMITTED:
            self._record.write(ROW.pack(time.monotonic(), node))
        elif node == self._leader:
            await asyncio.sleep(RETRY_S)
        await self._send()

    async def _send(self) -> None:
        call = self._calls.get(self._leader)
        if call is None:
            return
        self._number += 1
        await call.write(wire.encode_commands(self._number, [PAYLOAD], [CRC]))


async def probe(addresses: dict[NodeId, str], record: Path) -> None:
    with record.open("wb", buffering=0) as file:
        client = Probe(file)
        await asyncio.gather(*(client.follow(node, address) for node, address in addresses.items()))


def read(record: Path) -> list[tuple[float, NodeId]]:
    """Return the time and the node of each commit so far, in order."""
    data = record.read_bytes() if record.exists() else b""
    return [(at_s, node) for at_s, node in ROW.iter_unpack(data[: len(data) // ROW.size * ROW.size])]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--addresses", type=parse_members, required=True)
    parser.add_argument("--record", type=Path, required=True)
    options = parser.parse_args()
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    asyncio.run(probe(options.addresses, options.record))


if __name__ == "__main__":
    main()
