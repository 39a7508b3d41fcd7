"""One trainer, or one reader, of a system: `ours`, `redis` or `folder`.

A trainer takes orders (`step`, `renewed`) and tells when it began to publish and when that returned; a reader tells
when it has a version in its memory. Redis and the folder get the bits as they lie in memory: no names, no digests. Must
not know: other processes.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.publish.orders import taken, tell
from benchmarks.publish.weights import Bits, Trained

NAME = "policy"
ROWS = 1024
LOOK_S = 0.001
WAIT_MS = 60_000


def our_publisher(servers: str) -> Callable[[Bits, int], dict[str, Any]]:
    import paramserver
    from paramserver.worker.checkpoint.safetensors_format import BF16
    from paramserver.worker.publish.contents import NamedTensors, written

    publisher = paramserver.Publisher(paramserver.connect(servers, timeout=120), NAME)

    def publish(bits: Bits, version: int) -> dict[str, Any]:
        layers = np.split(bits, max(1, bits.size // (ROWS * ROWS)))
        contents = NamedTensors(
            written({f"layers.{place}.weight": (BF16, one) for place, one in enumerate(layers)}).raw
        )
        tell(begins=version)
        published = publisher.publish(contents, version=version, timeout=300)
        return {"digest": published.digest}

    return publish


def our_versions(servers: str) -> Iterator[dict[str, Any]]:
    import paramserver

    reader = paramserver.Subscriber(paramserver.connect(servers, timeout=120), NAME)
    tell(ready=True)
    for weights in reader.follow():
        yield {"version": weights.version, "digest": weights.digest}


def redis_publisher(port: str) -> Callable[[Bits, int], dict[str, Any]]:
    import redis

    client = redis.Redis(host="127.0.0.1", port=int(port), single_connection_client=True)

    def publish(bits: Bits, version: int) -> dict[str, Any]:
        tell(begins=version)
        client.set(f"{NAME}:{version % 2}", memoryview(bits).cast("B"))
        if client.execute_command("WAIT", 1, WAIT_MS) < 1:
            raise RuntimeError("no replica has acknowledged")
        client.publish(NAME, version)
        return {}

    return publish


def redis_versions(port: str) -> Iterator[dict[str, Any]]:
    import redis

    client = redis.Redis(host="127.0.0.1", port=int(port), single_connection_client=True)
    news = redis.Redis(host="127.0.0.1", port=int(port)).pubsub(ignore_subscribe_messages=True)
    news.subscribe(NAME)
    tell(ready=True)
    for message in news.listen():
        version = int(message["data"])
        weights = np.frombuffer(client.get(f"{NAME}:{version % 2}"), np.uint16)
        yield {"version": version, "size": weights.nbytes}


def folder_publisher(place: str) -> Callable[[Bits, int], dict[str, Any]]:
    folder = Path(place)

    def synced(path: Path) -> None:
        file = os.open(path, os.O_RDONLY)
        os.fsync(file)
        os.close(file)

    def publish(bits: Bits, version: int) -> dict[str, Any]:
        tell(begins=version)
        with (folder / f"{version % 2}.safetensors").open("wb") as file:
            file.write(memoryview(bits).cast("B"))
            file.flush()
            os.fsync(file.fileno())
        marker = folder / "latest.unfinished"
        marker.write_text(str(version))
        synced(marker)
        marker.replace(folder / "latest")
        synced(folder)
        return {}

    return publish


def folder_versions(place: str) -> Iterator[dict[str, Any]]:
    folder, last = Path(place), 0
    tell(ready=True)
    while True:
        marker = folder / "latest"
        version = int(marker.read_text()) if marker.exists() else 0
        if version > last:
            weights = np.fromfile(folder / f"{version % 2}.safetensors", np.uint16)
            last = version
            yield {"version": version, "size": weights.nbytes}
        time.sleep(LOOK_S)


PUBLISHERS = {"ours": our_publisher, "redis": redis_publisher, "folder": folder_publisher}
READERS = {"ours": our_versions, "redis": redis_versions, "folder": folder_versions}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=PUBLISHERS)
    parser.add_argument("where", help="servers, a port, or a folder")
    parser.add_argument("--orders", type=Path, help="publish as this file says; without it: read")
    parser.add_argument("--elements", type=int, default=0)
    options = parser.parse_args()
    if options.orders is None:
        for facts in READERS[options.system](options.where):
            tell(**facts)
        return
    publish, trained = PUBLISHERS[options.system](options.where), Trained(options.elements)
    tell(ready=True)
    for version, order in enumerate(taken(options.orders), start=1):
        bits = trained.step() if order == "step" else trained.renewed()
        tell(published=version, **publish(bits, version))


if __name__ == "__main__":
    main()
