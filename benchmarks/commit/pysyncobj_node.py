"""One PySyncObj node. The leader also generates the load, and prints one JSON line per load.

    .venv-peers/bin/python pysyncobj_node.py SELF OTHER,... BYTES:INFLIGHT,... SECONDS

It runs in a separate environment (`make install-peers`), so it does not import paramserver. As is usual for PySyncObj,
nothing is synced to disk, and the client runs in the leader's process.

Batching is off when only one command is in flight, as PySyncObj's documentation recommends. The buffers are larger than
the defaults, which make large values very slow.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time

from pysyncobj import SyncObj, SyncObjConf, replicated  # type: ignore[import-not-found]

WARM_UP_S = 1.0
TICK_S = 0.02
BUFFER_BYTES = 4 << 20


class Counter(SyncObj):
    def __init__(self, address: str, others: list[str], conf: object) -> None:
        super().__init__(address, others, conf)
        self.count = 0

    @replicated
    def append(self, value: bytes) -> int:
        self.count += 1
        return self.count


class Load:
    """Keeps `inflight` commands in flight. Each callback runs on the library's thread and sends the next command."""

    def __init__(self, counter: Counter, size: int, inflight: int, seconds: float) -> None:
        self._counter = counter
        self._payload = os.urandom(size)
        self._size = size
        self._inflight = inflight
        self._begin_s = time.perf_counter() + WARM_UP_S
        self._end_s = self._begin_s + seconds
        self._latencies_s: list[float] = []
        self._open = inflight
        self._refused = 0
        self._done = threading.Event()

    def run(self) -> dict[str, object]:
        for _ in range(self._inflight):
            self._send()
        self._done.wait(self._end_s - time.perf_counter() + 60)
        ordered = sorted(self._latencies_s)
        count, seconds = len(ordered), self._end_s - self._begin_s
        return {
            "operations": count,
            "ops_per_s": round(count / seconds, 1),
            "mb_per_s": round(count * self._size / seconds / 1e6, 2),
            "p50_ms": round(ordered[count // 2] * 1000, 2) if ordered else None,
            "p90_ms": round(ordered[int(count * 0.9)] * 1000, 2) if ordered else None,
            "p99_ms": round(ordered[int(count * 0.99)] * 1000, 2) if ordered else None,
            "worst_ms": round(ordered[-1] * 1000, 2) if ordered else None,
            "refused": self._refused,
        }

    def _send(self) -> None:
        began_s = time.perf_counter()
        self._counter.append(self._payload, callback=lambda _, error: self._on_response(began_s, error))

    def _on_response(self, began_s: float, error: int) -> None:
        now_s = time.perf_counter()
        if error:
            self._refused += 1
        elif self._begin_s <= now_s < self._end_s:
            self._latencies_s.append(now_s - began_s)
        if now_s < self._end_s:
            self._send()
            return
        self._open -= 1
        if not self._open:
            self._done.set()


def settings(loads: list[str]) -> object:
    """Return the configuration. Either all loads or none of them must have exactly one command in flight."""
    sequential = all(load.endswith(":1") for load in loads)
    return SyncObjConf(
        appendEntriesUseBatch=not sequential,
        appendEntriesBatchSizeBytes=BUFFER_BYTES,
        sendBufferSize=BUFFER_BYTES,
        recvBufferSize=BUFFER_BYTES,
    )


def main() -> None:
    address, others, loads, seconds = sys.argv[1], sys.argv[2].split(","), sys.argv[3].split(","), float(sys.argv[4])
    counter = Counter(address, others, settings(loads))
    while not counter.isReady():
        time.sleep(TICK_S)
    print("ready", flush=True)
    # The leader generates the load. The followers run until they are killed.
    while True:
        if counter._isLeader():
            for load in loads:
                size, inflight = map(int, load.split(":"))
                result = Load(counter, size, inflight, seconds).run()
                print("result " + json.dumps({"size": size, "inflight": inflight, **result}), flush=True)
            print("done", flush=True)
            loads = []
            while True:
                time.sleep(1)
        time.sleep(TICK_S)


if __name__ == "__main__":
    main()
