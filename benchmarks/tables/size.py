"""How a full table of ten million rows behaves on three servers, beside one of a million rows.

    python -m benchmarks.tables.size --out table_size.json

benchmarks/README.md has the method. It takes about five minutes, and needs 8 GB of memory and 30 GB of disk space.
"""

from __future__ import annotations

import argparse
import contextlib
import time
from collections.abc import Iterator
from statistics import median
from typing import Any

import numpy as np

import paramserver
from benchmarks.common import machine, results
from benchmarks.push_pull.trees import peak_bytes
from paramserver.admin import status
from paramserver.lab.cluster import Cluster, ServerOptions

Result = dict[str, Any]
DIM, KEYS, PAGE = 16, 45_000, 250_000
ROWS = (1_000_000, 10_000_000)
VICTIM, TIMEOUT_S = 3, 900
CHECK_STEPS, STEPS_MAX = 50, 5000
FLAGS = ("--groups", "12")


@contextlib.contextmanager
def timed(found: Result, key: str) -> Iterator[None]:
    began_s = time.monotonic()
    yield
    found[key] = round(time.monotonic() - began_s, 1)


def replicas(cluster: Cluster, groups: set[int]) -> dict[tuple[int, int], Any]:
    """Return the status of each replica of these groups, by (node, group)."""
    nodes = status.reached(cluster.statuses(timeout_s=TIMEOUT_S))
    return {(node.node, one.group): one for node in nodes for one in node.groups if one.group in groups}


def await_victim(cluster: Cluster, groups: set[int]) -> None:
    """Wait until the victim has applied all that its groups have committed."""

    def is_current() -> bool:
        found = replicas(cluster, groups)
        committed = {group: one.commit_index for (_, group), one in found.items() if one.serving}
        own = {group: one.applied_index for (node, group), one in found.items() if node == VICTIM}
        return all(group in committed and own.get(group, 0) >= committed[group] for group in groups)

    cluster.wait_for(is_current, "the server to catch up", TIMEOUT_S, poll_s=0.1)


def succeed(cluster: Cluster, *words: str) -> None:
    if (done := cluster.command(*words, timeout_s=TIMEOUT_S)).returncode:
        raise SystemExit(f"paramserver {' '.join(words)} failed:\n{done.stderr}")


def train(cluster: Cluster, model: paramserver.Model, rows: int) -> Result:
    """Take steps until every replica has written a snapshot meanwhile."""
    random, groups, steps_ms = np.random.default_rng(0), set(model.groups), list[float]()
    gradients = random.standard_normal((KEYS, DIM), np.float32)
    before = {place: one.snapshot_index for place, one in replicas(cluster, groups).items()}
    while any(one.snapshot_index == before[place] for place, one in replicas(cluster, groups).items()):
        if len(steps_ms) >= STEPS_MAX:
            raise SystemExit(f"some replica wrote no snapshot in {STEPS_MAX} steps")
        for keys in random.integers(rows, size=(CHECK_STEPS, KEYS)):
            began_s = time.monotonic()
            model.tables["ids"].lookup(keys)
            model.push(rows={"ids": (keys, gradients)}).result()
            steps_ms.append(1e3 * (time.monotonic() - began_s))
    return {"steps": len(steps_ms), "median_step_ms": round(median(steps_ms)), "longest_step_ms": round(max(steps_ms))}


def measure(rows: int) -> Result:
    def pages() -> Iterator[tuple[Any, Any]]:
        for first in range(0, rows, PAGE):
            keys = np.arange(first, min(rows, first + PAGE))
            yield keys, np.ones((len(keys), DIM), np.float32)

    found: Result = {"rows": rows}
    tables = {"ids": paramserver.table(DIM, paramserver.adagrad(0.01), max_rows=rows)}
    with (
        Cluster(options=ServerOptions(flags=FLAGS, ready_timeout_s=TIMEOUT_S)) as cluster,
        paramserver.connect(cluster.endpoints) as client,
    ):
        with timed(found, "fill_s"):
            model = client.model("rows", rank=0, tables=tables, initial_rows={"ids": pages})
        found |= train(cluster, model, rows)
        found["peak_mb"] = round(max(peak_bytes(server.pid) for server in cluster.servers.values()) / 1e6)
        cluster.kill(VICTIM)
        with timed(found, "restart_s"):
            cluster.start_server(VICTIM)
            await_victim(cluster, set(model.groups))
        cluster.kill(VICTIM)
        address = cluster.join(VICTIM)
        with timed(found, "rebuild_s"):
            succeed(cluster, "node", "replace", str(VICTIM), f"{VICTIM}={address}")
            await_victim(cluster, set(model.groups))
        with timed(found, "backup_s"):
            succeed(cluster, "backup", "create", str(backup := cluster.folder / "backup"))
        found["backup_mb"] = round(sum(one.stat().st_size for one in backup.rglob("*") if one.is_file()) / 1e6)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs=2, type=int, default=ROWS, metavar="N", help="the two sizes [%(default)s]")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    context = {"command": machine.command("tables.size"), "machine": machine.machine(), "versions": machine.versions()}
    results.write(context | {"tables": [measure(rows) for rows in options.rows]}, options.out)


if __name__ == "__main__":
    main()
