"""The time of a lock and of a small job's step, alone and alongside a large job that saturates the disks.

    python -m benchmarks.small_requests --out small_requests.json

One worker trains 100 MiB with AdamW through three servers with twelve groups, on emulated disks of 125 MB/s. Another
process takes and releases a lock, and then trains a model of 4 KiB.
"""

from __future__ import annotations

import argparse
import multiprocessing
import random
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from statistics import fmean
from typing import Any

import numpy as np

import paramserver
from benchmarks.common import machine, results
from benchmarks.real_size import training

Result = dict[str, Any]
REQUESTS = {"lock": "A lock and its release", "step": "A step of 4 KiB"}
PAUSE_S_MAX = 0.2
"""Without random pauses, most requests would fall into the short gaps between the large job's steps."""


def timed(request: Callable[[], object], count: int) -> Result:
    source, lengths_ms = random.Random(0), []
    for _ in range(count):
        time.sleep(source.uniform(0, PAUSE_S_MAX))
        began_s = time.perf_counter()
        request()
        lengths_ms.append(1e3 * (time.perf_counter() - began_s))
    return {"mean_ms": round(fmean(lengths_ms)), "worst_ms": round(max(lengths_ms))}


def small_requests(servers: str, count: int) -> Result:
    values = {"w": np.ones(1024, np.float32)}
    with paramserver.connect(servers) as client:

        def lock() -> None:
            with client.lock("lock"):
                pass

        with client.model("small", optimizer=paramserver.sgd(0.1), rank=0, ranks=1, initial=values) as model:
            return {"lock": timed(lock, count), "step": timed(lambda: model.push_pull(values).result(), count)}


def measure(count: int) -> Result:
    with (
        training(100, disk_mb_per_s=(125,)) as (cluster, train),
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as other,
    ):
        alone = other.submit(small_requests, cluster.endpoints, count).result()
        train(2)
        alongside, steps_s = other.submit(small_requests, cluster.endpoints, count), []
        while not alongside.done():
            steps_s += train(1)
        return {"alone": alone, "alongside": alongside.result(), "large_step_s": round(fmean(steps_s), 2)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=50, help="requests of each kind [50]")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    about = {"command": machine.command("small_requests"), "machine": machine.machine(), "versions": machine.versions()}
    results.write({**about, "count": options.count, **measure(options.count)}, options.out)


if __name__ == "__main__":
    main()
