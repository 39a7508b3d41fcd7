"""A process with several readers that all join at once and pull the newest version."""

from __future__ import annotations

import argparse
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import paramserver
from benchmarks.publish.node import NAME
from benchmarks.publish.orders import POLL_S, emit

TIMEOUT_S = 600.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("servers")
    parser.add_argument("--readers", type=int, required=True)
    parser.add_argument("--go", type=Path, required=True, help="the readers start once this file exists")
    options = parser.parse_args()

    def join(_: int) -> None:
        with paramserver.connect(options.servers, timeout=TIMEOUT_S) as client:
            weights = paramserver.Subscriber(client, NAME).pull(timeout=TIMEOUT_S)
            emit(joined=weights.version)

    emit(ready=True)
    while not options.go.exists():
        time.sleep(POLL_S)
    with ThreadPoolExecutor(options.readers) as threads:
        list(threads.map(join, range(options.readers)))


if __name__ == "__main__":
    main()
