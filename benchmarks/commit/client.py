"""A client process that keeps a fixed number of commands in flight, and prints its result as one JSON line.

    python -m benchmarks.commit.client --mode stream --address HOST:PORT --size 100 --inflight 32 --seconds 3

The mode `stream` batches commands and responses into messages. `unary` makes one call per command, and `etcd` makes one
Put per command through etcd's gRPC API. Latency is the time from just before sending a command until its response.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import time
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

import grpc
import grpc.aio

from benchmarks.commit import wire
from benchmarks.common import results
from benchmarks.peers import etcd as peer_etcd
from paramserver.common.allocator import keep_memory
from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.transport.grpc.arguments import client_arguments
from paramserver.consensus.transport.options import TransportOptions
from paramserver.net.channels import open_async_channel

BATCH_BYTES_MAX = 1 << 20
"""The size limit for a batch of commands. A larger command is sent in its own message."""
TIMEOUT_S = 60.0
Call: TypeAlias = "grpc.aio.StreamStreamCall[bytes, bytes]"


class Window:
    """Collects latencies during the measurement interval, which is extended until it has at least one response."""

    def __init__(self, warm_up_s: float, seconds: float) -> None:
        now = time.perf_counter()
        self.begin_s, self.end_s = now + warm_up_s, now + warm_up_s + seconds
        self.latencies_s: list[float] = []
        self._first_cpu_s: float | None = None

    def over(self, now_s: float) -> bool:
        return now_s >= self.end_s and bool(self.latencies_s)

    def answered(self, began_s: float, now_s: float) -> None:
        """Record a response that arrived at `now_s`, for a command that was sent at `began_s`."""
        if not self.latencies_s:
            self.end_s = max(self.end_s, now_s)
        if self.begin_s <= now_s <= self.end_s:
            if self._first_cpu_s is None:
                self._first_cpu_s = time.process_time()
            self.latencies_s.append(now_s - began_s)

    def result(self, size: int) -> dict[str, Any]:
        seconds = self.end_s - self.begin_s
        count = len(self.latencies_s)
        milliseconds = [one * 1000 for one in self.latencies_s]
        cpu_s = time.process_time() - (self._first_cpu_s or 0.0)
        return {
            "operations": count,
            "ops_per_s": round(count / seconds, 1),
            "mb_per_s": round(count * size / seconds / 1e6, 2),
            "p50_ms": results.percentile(milliseconds, 0.5),
            "p90_ms": results.percentile(milliseconds, 0.9),
            "p99_ms": results.percentile(milliseconds, 0.99),
            "worst_ms": results.percentile(milliseconds, 1.0),
            "client_cpu_us_per_op": round(cpu_s / count * 1e6, 1) if count else None,
        }


def channel_to(address: str) -> grpc.aio.Channel:
    options = TransportOptions(message_bytes_max=wire.MESSAGE_BYTES_MAX)
    return open_async_channel(address, client_arguments(options))


async def read(call: Call) -> bytes:
    data = await call.read()
    if not isinstance(data, bytes):
        raise SystemExit("the server ended the stream")
    return data


async def stream(address: str, size: int, inflight: int, window: Window) -> None:
    payload = os.urandom(size)
    crc = crc32c(payload)
    batch_size = max(1, BATCH_BYTES_MAX // size)
    async with channel_to(address) as channel:
        call: Call = channel.stream_stream(f"/{wire.SERVICE}/Stream")()
        kind, _ = wire.decode_response(await read(call))
        if kind != wire.LEADING:
            raise SystemExit(f"{address} is not the leader")
        sent: dict[int, float] = {}
        number = 0
        free = inflight
        while True:
            while free:
                count = min(free, batch_size)
                now_s = time.perf_counter()
                for at in range(number, number + count):
                    sent[at] = now_s
                await call.write(wire.encode_commands(number, [payload] * count, [crc] * count))
                number += count
                free -= count
            kind, numbers = wire.decode_response(await read(call))
            if kind != wire.COMMITTED:
                raise SystemExit(f"{len(numbers)} commands got response {kind} instead of a commit")
            now_s = time.perf_counter()
            for one in numbers:
                window.answered(sent.pop(one), now_s)
            free += len(numbers)
            if window.over(now_s):
                call.cancel()
                return


async def run_callers(send: Callable[[], Awaitable[None]], inflight: int, window: Window) -> None:
    """Run `inflight` concurrent callers. Each waits for its response before it sends the next request."""

    async def caller() -> None:
        while True:
            began_s = time.perf_counter()
            await send()
            now_s = time.perf_counter()
            window.answered(began_s, now_s)
            if window.over(now_s):
                return

    await asyncio.gather(*(caller() for _ in range(inflight)))


async def unary(address: str, size: int, inflight: int, window: Window) -> None:
    payload = os.urandom(size)
    request = wire.encode_commands(0, [payload], [crc32c(payload)])
    async with channel_to(address) as channel:
        method: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/{wire.SERVICE}/Unary")

        async def send() -> None:
            kind, _ = wire.decode_response(await method(request, timeout=TIMEOUT_S))
            if kind != wire.COMMITTED:
                raise SystemExit(f"a command got response {kind} instead of a commit")

        await run_callers(send, inflight, window)


async def etcd_puts(address: str, size: int, inflight: int, window: Window) -> None:
    request = peer_etcd.put_request(b"key", os.urandom(size))
    async with channel_to(address) as channel:
        method: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(peer_etcd.PUT)

        async def send() -> None:
            await method(request, timeout=TIMEOUT_S)

        await run_callers(send, inflight, window)


MODES = {"stream": stream, "unary": unary, "etcd": etcd_puts}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mode", choices=sorted(MODES), required=True)
    parser.add_argument("--address", required=True)
    parser.add_argument("--size", type=int, required=True)
    parser.add_argument("--inflight", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--warm-up", type=float, default=1.0)
    options = parser.parse_args()
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    keep_memory()
    window = Window(options.warm_up, options.seconds)
    asyncio.run(MODES[options.mode](options.address, options.size, options.inflight, window))
    print(json.dumps(window.result(options.size)), flush=True)


if __name__ == "__main__":
    main()
