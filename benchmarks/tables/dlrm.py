"""Whole steps of a recommender with one table per feature, compared with DDP and TorchRec.

    .venv-torch/bin/python -m benchmarks.tables.dlrm --out dlrm.json

benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import sys
import tempfile
from collections.abc import Iterator
from importlib import metadata
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.common import machine, results
from paramserver.processes.child import Child

SYSTEMS = {
    "ddp": "DDP with sparse gradients",
    "collection": "`EmbeddingBagCollection`",
    "torchrec": "TorchRec",
    "prefetch": "The collection with `prefetch_rows`",
    "prefetch-12": "The same with twelve data groups",
    "any_key": "The collection with `any_key=True`",
    "modules": "One `EmbeddingBag` per table",
}
SIZES = {
    "26": (2048, tuple(SYSTEMS)),
    "40": (1024, ("torchrec", "prefetch")),
    "100": (512, ("collection", "torchrec", "prefetch")),
}
"""The batch size and the systems for each number of tables."""
WARM_UP, STEPS = 10, 40


@contextlib.contextmanager
def started(name: str, *arguments: int) -> Iterator[Child]:
    system, _, groups = name.partition("-")
    environment = {"PARAMSERVER_GROUPS": groups} if groups else {}
    with tempfile.TemporaryDirectory() as directory:
        if system in ("ddp", "torchrec"):
            launch = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
        else:
            launch = ["paramserver", "launch", "--local-servers", f"{directory}/state", "-n", "2"]
            launch += ["--", sys.executable]
        worker = ["-m", "benchmarks.tables.dlrm_worker", directory, system, *map(str, arguments)]
        job = Child(system, [sys.executable, "-m", *launch, *worker], Path(directory, "log"), environment=environment)
        os.sync()  # The previous job's files must not keep the disk busy.
        job.start()
        try:
            yield job
        finally:
            job.terminate()


def records(job: Child) -> list[dict[str, Any]]:
    if job.code:
        raise SystemExit(f"{job.name} exited with {job.code}:\n{job.output()[-4000:]}")
    path = job.log.with_name("0.jsonl")
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []


def step_ms(system: str, tables: str) -> float:
    with started(system, int(tables), SIZES[tables][0], WARM_UP + STEPS) as job:
        job.wait(600)
        return round(1e3 * median(b["time"] - a["time"] for a, b in pairwise(records(job)[WARM_UP - 1 :])), 1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parts = list(SIZES)
    parser.add_argument("--only", nargs="+", choices=parts, default=parts, help="keep the other parts in --out")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, help="compare only these")
    parser.add_argument("--turns", type=int, default=3, help="[3]")
    parser.add_argument("--out", metavar="FILE", type=Path, help="write the JSON here too")
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    found = json.loads(options.out.read_text()) if options.out and options.out.exists() else {}
    chosen = ["--systems", *options.systems, f"--turns {options.turns}"] if options.systems else []
    if set(parts) - {*options.only, *found}:
        chosen += ["--only", *(part for part in parts if part in options.only or part in found)]
    found |= {"command": " ".join(["python -m benchmarks.tables.dlrm", *chosen]), "machine": machine.machine()}
    found |= {"versions": machine.versions(), "peers": {one: metadata.version(one) for one in ("torch", "torchrec")}}
    for part in options.only:
        found[part] = {}
        for turn in range(options.turns):
            for system in (options.systems or SIZES[part][1])[:: -1 if turn % 2 else 1]:
                found[part].setdefault(system, []).append(step_ms(system, part))
            print(part, json.dumps(found[part]), flush=True)
            if options.out:
                results.save(found, options.out)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # This removes the servers and their directories.
    main()
