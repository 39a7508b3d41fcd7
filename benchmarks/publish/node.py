"""One trainer or reader process for a system: `ours` (paramserver), `redis` or `folder` (a shared directory).

A trainer publishes one version per order (`step` or `renewed`), and reports when each publish starts and returns. A
reader reports when it has a version in memory. Redis and the directory store only raw bytes, without tensor names or
digests.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.publish.orders import emit, follow_orders
from benchmarks.publish.weights import Bits, SyntheticWeights

NAME = "policy"
ROWS = 1024
POLL_INTERVAL_S = 0.001
WAIT_MS = 60_000


def our_publisher(servers: str) -> Callable[[Bits, int], dict[str, Any]]:
    import paramserver
    from paramserver.worker.checkpoint.safetensors_format import BF16
    from paramserver.worker.publish.contents import NamedTensors, written

    publisher = paramserver.Publisher(paramserver.connect(servers, timeout=120), NAME)

    def publish(bits: Bits, version: int) -> dict[str, Any]:
        layers = np.split(bits, max(1, bits.size // (ROWS * ROWS)))
        contents = NamedTensors(
            written({f"layers.{index}.weight": (BF16, one) for index, one in enumerate(layers)}).raw
        )
        emit(begins=version)
        published = publisher.publish(contents, version=version, timeout=300)
        return {"digest": published.digest}

    return publish


def our_versions(servers: str) -> Iterator[dict[str, Any]]:
    import paramserver

    reader = paramserver.Subscriber(paramserver.connect(servers, timeout=120), NAME)
    emit(ready=True)
    for weights in reader.follow():
        yield {"version": weights.version, "digest": weights.digest}


def redis_publisher(port: str) -> Callable[[Bits, int], dict[str, Any]]:
    import redis

    client = redis.Redis(host="127.0.0.1", port=int(port), single_connection_client=True)

    def publish(bits: Bits, version: int) -> dict[str, Any]:
        emit(begins=version)
        client.set(f"{NAME}:{version % 2}", memoryview(bits).cast("B"))
        if client.execute_command("WAIT", 1, WAIT_MS) < 1:
            raise RuntimeError("no replica has acknowledged")
        client.publish(NAME, version)
        return {}

    return publish


def redis_versions(port: str) -> Iterator[dict[str, Any]]:
    import redis

    client = redis.Redis(host="127.0.0.1", port=int(port), single_connection_client=True)
    subscription = redis.Redis(host="127.0.0.1", port=int(port)).pubsub(ignore_subscribe_messages=True)
    subscription.subscribe(NAME)
    emit(ready=True)
    for message in subscription.listen():
        version = int(message["data"])
        weights = np.frombuffer(client.get(f"{NAME}:{version % 2}"), np.uint16)
        yield {"version": version, "size": weights.nbytes}


def folder_publisher(location: str) -> Callable[[Bits, int], dict[str, Any]]:
    directory = Path(location)

    def fsync_path(path: Path) -> None:
        file = os.open(path, os.O_RDONLY)
        os.fsync(file)
        os.close(file)

    def publish(bits: Bits, version: int) -> dict[str, Any]:
        emit(begins=version)
        with (directory / f"{version % 2}.safetensors").open("wb") as file:
            file.write(memoryview(bits).cast("B"))
            file.flush()
            os.fsync(file.fileno())
        marker = directory / "latest.unfinished"
        marker.write_text(str(version))
        fsync_path(marker)
        marker.replace(directory / "latest")
        fsync_path(directory)
        return {}

    return publish


def folder_versions(location: str) -> Iterator[dict[str, Any]]:
    directory, last = Path(location), 0
    emit(ready=True)
    while True:
        marker = directory / "latest"
        version = int(marker.read_text()) if marker.exists() else 0
        if version > last:
            weights = np.fromfile(directory / f"{version % 2}.safetensors", np.uint16)
            last = version
            yield {"version": version, "size": weights.nbytes}
        time.sleep(POLL_INTERVAL_S)


PUBLISHERS = {"ours": our_publisher, "redis": redis_publisher, "folder": folder_publisher}
READERS = {"ours": our_versions, "redis": redis_versions, "folder": folder_versions}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=PUBLISHERS)
    parser.add_argument("where", help="the server addresses, the Redis port, or the directory")
    parser.add_argument("--orders", type=Path, help="run as the trainer, with this file of orders (default: a reader)")
    parser.add_argument("--elements", type=int, default=0)
    options = parser.parse_args()
    if options.orders is None:
        for fields in READERS[options.system](options.where):
            emit(**fields)
        return
    publish, trained = PUBLISHERS[options.system](options.where), SyntheticWeights(options.elements)
    emit(ready=True)
    for version, order in enumerate(follow_orders(options.orders), start=1):
        bits = trained.step() if order == "step" else trained.renewed()
        emit(published=version, **publish(bits, version))


if __name__ == "__main__":
    main()
