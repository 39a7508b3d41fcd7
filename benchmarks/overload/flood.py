"""Runs many clients in one process, using only the public API.

Each pusher trains its own model as fast as possible. Each puller repeatedly pulls one pusher's model. With `--hot`, all
pull the same model. The file `--orders` holds the number of pushers, and of pullers, that should be active.

Every half second, the process prints a JSON object with the bytes transferred and the outcomes of its requests. After
printing `ready`, it runs at a lower priority than the servers, because its clients represent other machines.
"""

from __future__ import annotations

import argparse
import json
import sys
import threading
import time
from collections import Counter
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any

import numpy as np

import paramserver
from paramserver.common.errors import Refusal
from paramserver.errors import DeadlineExceeded, ParameterServerError
from paramserver.lab.chaos.flood import NICE, yield_to_servers
from paramserver.wire.frames import BlockFrame, decode_hello
from paramserver.worker.transport.channels import GrpcNetwork
from paramserver.worker.transport.network import PushCall, PushMethod

REPORT_S = 0.5
SETUP_TIMEOUT_S = 60.0
EARLY_MS = 5
"""The tolerance for early retries, because an event loop's timers can fire slightly early."""


class Seen:
    """Counts the outcomes of this process's requests."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.counts: Counter[str] = Counter()
        self.until_s: dict[tuple[int, str, str], float] = {}
        """The earliest retry time that a server allowed, by client, address and operation."""

    def add(self, name: str, count: int = 1) -> None:
        with self.lock:
            self.counts[name] += count

    def attempt(self, client: int, address: str, operation: str) -> None:
        self.add(f"attempts_{client}")
        due_s = self.until_s.pop((client, address, operation), 0.0)
        if time.monotonic() < due_s - EARLY_MS / 1000:
            self.add("came_too_early")

    def refused(self, client: int, address: str, operation: str, refusal: Refusal) -> None:
        self.add(f"refused_{refusal.code}_{refusal.reason.value}")
        if refusal.code == "RESOURCE_EXHAUSTED":
            if refusal.retry_after_ms <= 0:
                self.add("refused_without_a_time")
            self.until_s[client, address, operation] = time.monotonic() + refusal.retry_after_ms / 1000


class Network(GrpcNetwork):
    """A network that counts rejected requests, and retries that are sent too early."""

    def __init__(self, seen: Seen, client: int) -> None:
        super().__init__()
        self._seen = seen
        self._client = client

    def push(self, address: str, method: PushMethod) -> PushCall:
        return _Stream(super().push(address, method), self._seen, self._client, address)

    async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame]:
        operation = f"pull {request.group}"
        self._seen.attempt(self._client, address, operation)
        try:
            async for frame in super().pull(address, request, timeout_s):
                yield frame
        except Refusal as refusal:
            self._seen.refused(self._client, address, operation, refusal)
            raise


class _Stream:
    def __init__(self, stream: PushCall, seen: Seen, client: int, address: str) -> None:
        self._stream, self._seen, self._client, self._address = stream, seen, client, address
        self._operation = ""
        self.lane_port = stream.lane_port

    @property
    def run_bytes(self) -> int:
        return self._stream.run_bytes

    async def write(self, data: bytes) -> None:
        if not self._operation:
            self._operation = f"push {decode_hello(data).group}"
            self._seen.attempt(self._client, self._address, self._operation)
        await self._stream.write(data)

    async def read(self) -> bytes | None:
        try:
            return await self._stream.read()
        except Refusal as refusal:
            self._seen.refused(self._client, self._address, self._operation, refusal)
            raise

    def cancel(self) -> None:
        self._stream.cancel()


class Flood:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.seen = Seen()
        self.active = 0
        self.changed = threading.Condition()
        self.started = threading.Semaphore(0)
        self.elements = options.model_bytes // 4

    def run(self) -> None:
        options = self.options
        pushers = [threading.Thread(target=self.push, args=(number,), daemon=True) for number in range(options.pushers)]
        for thread in pushers:
            thread.start()
        for _ in pushers:
            if not self.started.acquire(timeout=SETUP_TIMEOUT_S):
                raise SystemExit("not all pushers started in time")
        for number in range(options.pullers):
            threading.Thread(target=self.pull, args=(number,), daemon=True).start()
        for _ in range(options.pullers):
            if not self.started.acquire(timeout=SETUP_TIMEOUT_S):
                raise SystemExit("not all pullers started in time")
        yield_to_servers(options.nice)
        print("ready", flush=True)
        while True:
            with self.changed:
                self.active = int(options.orders.read_text())
                self.changed.notify_all()
            time.sleep(REPORT_S)
            with self.seen.lock:
                print(json.dumps({"t": time.monotonic(), "active": self.active, **self.seen.counts}), flush=True)

    def await_active(self, number: int) -> None:
        """Block until client `number` should be active."""
        with self.changed:
            self.changed.wait_for(lambda: number < self.active)

    def name(self, number: int) -> str:
        return f"flood-{self.options.number}-{number}"

    def client(self, number: int) -> paramserver.Client:
        return paramserver.connect(
            self.options.servers, timeout=SETUP_TIMEOUT_S, network=lambda: Network(self.seen, number)
        )

    def push(self, number: int) -> None:
        client = self.client(number)
        model = client.model(
            self.name(number),
            {"weights": (self.elements,)},
            optimizer=paramserver.sgd(1e-3),
            initial=lambda: {"weights": np.zeros(self.elements, np.float32)},
            block_bytes=self.options.block_bytes,
        )
        gradient, out = model.buffer(), model.pull()
        gradient["weights"][:] = 1e-3
        if number == 0:
            gradient["weights"][0] = 1.0
        self.started.release()
        in_flight = has_rank = False
        while True:
            self.await_active(number)
            try:
                if not has_rank:  # Once the client has a rank, it holds push streams.
                    model = client.model(self.name(number), rank=0)
                    has_rank = True
                future = model.resume(timeout=self.options.patience_s) if in_flight else model.push_pull(
                    gradient, out=out, timeout=self.options.patience_s
                )  # fmt: skip
                in_flight = True
                future.result()
                in_flight = False
                self.seen.add("steps")
                self.seen.add(f"steps_{number}")
                self.seen.add("bytes", 2 * self.options.model_bytes)
            except DeadlineExceeded:
                self.seen.add("gave_up_pushing")
            except ParameterServerError as error:
                self.seen.add(f"failed_{type(error).__name__}")
                print(f"pusher {number}: {error}", file=sys.stderr, flush=True)
                return

    def pull(self, number: int) -> None:
        client = self.client(self.options.pushers + number)
        model = client.model(self.name(0 if self.options.hot else number % self.options.pushers))
        out = model.pull()
        self.started.release()
        while True:
            self.await_active(number)
            try:
                model.pull(min_version=0, out=out, timeout=self.options.patience_s)
                self.seen.add("pulls")
                self.seen.add("bytes", self.options.model_bytes)
            except DeadlineExceeded:
                self.seen.add("gave_up_pulling")
            except ParameterServerError as error:
                self.seen.add(f"failed_{type(error).__name__}")
                print(f"puller {number}: {error}", file=sys.stderr, flush=True)
                return


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--servers", required=True)
    parser.add_argument("--orders", type=Path, required=True, help="file with the number of active clients")
    parser.add_argument("--number", type=int, required=True, help="the index of this process")
    parser.add_argument("--pushers", type=int, required=True)
    parser.add_argument("--pullers", type=int, required=True)
    parser.add_argument("--model-bytes", type=int, required=True)
    parser.add_argument("--block-bytes", type=int, required=True)
    parser.add_argument("--patience-s", type=float, default=5.0, help="the timeout of each push or pull")
    parser.add_argument("--hot", action="store_true", help="all pullers pull the same model")
    parser.add_argument("--nice", type=int, default=NICE, help="the clients' nice value")
    Flood(parser.parse_args()).run()


if __name__ == "__main__":
    main()
