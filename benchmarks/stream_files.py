"""Measure the time of a batch in a directory whose other files have all been read, for 10 and for 10,000 files.

    python -m benchmarks.stream_files

One worker pushes to one server. Each batch has 256 lines of one file. The program exits with 1 if the median batch
takes more than 1.5 times as long in the larger directory.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

import paramserver
from benchmarks.common import machine, results
from paramserver.lab.cluster import Cluster

BATCH = 256
RATIO_MAX = 1.5


def train(model: paramserver.Model, directory: Path) -> list[float]:
    """Read the directory to its end, and return the milliseconds from each batch to the next."""
    times_s, gradient = [], {"w": np.ones(1, np.float32)}
    for _ in model.stream(paramserver.FileSource(directory), batch_size=BATCH, follow=False):
        model.push(gradient)
        times_s.append(time.perf_counter())
    return [1000 * (later - earlier) for earlier, later in itertools.pairwise(times_s)]


def measured(client: paramserver.Client, files: int, batches: int) -> dict[str, float]:
    options = {"optimizer": paramserver.sgd(1.0), "initial": {"w": np.zeros(1, np.float32)}, "mode": paramserver.asp()}
    with tempfile.TemporaryDirectory() as name, client.model(f"files-{files}", rank=0, ranks=1, **options) as model:
        directory = Path(name)
        for number in range(files):
            (directory / f"clicks-{number:06d}.jsonl").write_text(f'{{"file": {number}}}\n')
        began_s = time.perf_counter()
        train(model, directory)
        first_pass_s = time.perf_counter() - began_s
        (directory / "newest.jsonl").write_text("".join(f'{{"site": {at}}}\n' for at in range(batches * BATCH)))
        times_ms = train(model, directory)
    figures = {"median_ms": statistics.median(times_ms), "mean_ms": statistics.mean(times_ms), "max_ms": max(times_ms)}
    return {key: results.rounded(value) for key, value in (figures | {"first_pass_s": first_pass_s}).items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", default=10_000, type=int, help="the files in the larger directory")
    parser.add_argument("--batches", default=2000, type=int)
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints, timeout=120) as client:
        few, many = (measured(client, files, options.batches) for files in (10, options.files))
    about = {"command": machine.command("stream_files"), "machine": machine.machine(), "versions": machine.versions()}
    results.write({"benchmark": "stream_files", **about, "few": few, "many": many}, options.out)
    sys.exit(0 if many["median_ms"] <= RATIO_MAX * few["median_ms"] else 1)


if __name__ == "__main__":
    main()
