"""One rank on Redis. It writes its gradient in 1 MiB blocks, waits until a replica has them, and reads them back.

It uses hiredis, as redis-py recommends. Each step has one pipeline for the writes and one for the reads.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import redis

from benchmarks.push_pull.case import SEED
from benchmarks.push_pull.pacing import Pace

BLOCK_BYTES = 1 << 20
WAIT_MS = 60_000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--address", type=int, required=True, help="the primary's port")
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--elements", type=int, required=True)
    parser.add_argument("--gate", type=Path, required=True)
    parser.add_argument("--record", type=Path, required=True)
    options = parser.parse_args()
    client = redis.Redis(host="127.0.0.1", port=options.address, single_connection_client=True)
    rng = np.random.default_rng(SEED + options.rank)
    gradient = rng.standard_normal(options.elements, dtype=np.float32)
    weights = np.empty_like(gradient)
    out = memoryview(weights).cast("B")
    data = memoryview(gradient).cast("B")
    keys = [f"{options.rank}:{at}" for at in range(-(-len(data) // BLOCK_BYTES))]
    for _ in Pace(options.gate, options.record).steps():
        with client.pipeline(transaction=False) as pipe:
            for at, key in enumerate(keys):
                pipe.set(key, data[at * BLOCK_BYTES : (at + 1) * BLOCK_BYTES])
            pipe.execute_command("WAIT", 1, WAIT_MS)
            replicas = pipe.execute()[-1]
        if replicas < 1:
            raise RuntimeError("no replica has acknowledged")
        with client.pipeline(transaction=False) as pipe:
            for key in keys:
                pipe.get(key)
            at = 0
            for value in pipe.execute():
                out[at : at + len(value)] = value
                at += len(value)


if __name__ == "__main__":
    main()
