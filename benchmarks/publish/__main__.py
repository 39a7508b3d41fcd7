"""Measure how soon readers get new weights: compared with Redis and a directory, during faults, and with many readers.

    python -m benchmarks.publish --out publish.json

One trainer publishes 32 million bfloat16 weights to four readers through three servers on loopback with fsync. All
processes share the same cores. Redis has a primary and a replica, which must acknowledge each write. The directory is
synced before its marker names the new version, and its readers read from the same machine's memory. The systems take
turns.

`--parts` measures only the given parts, and keeps the others in the output file. `--quick` takes a minute, and its
figures are not representative.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common import machine, results
from benchmarks.common.targets import Target
from benchmarks.peers.environment import Unavailable
from benchmarks.publish import systems
from benchmarks.publish.orders import parse_events
from benchmarks.publish.weights import SyntheticWeights
from paramserver.lab.cluster import Cluster
from paramserver.model.spec import NonFinite
from paramserver.processes.child import Child
from paramserver.worker.checkpoint.safetensors_format import BF16
from paramserver.worker.publish.contents import NamedTensors, packed, written
from paramserver.worker.publish.deltas import Delta
from paramserver.worker.publish.held import VersionCache

READERS = 4
GROUPS = range(4)
START_S = 120.0
WAIT_S = 3600.0


@dataclass(frozen=True, slots=True)
class Size:
    """The size of a run.

    `elements` is the model size. The part `faults` publishes `versions` versions of a model with `fault_elements`
    weights, and kills a process once per `every` versions. `crowds` is (reader processes, readers per process).
    """

    elements: int = 32 << 20
    rounds: int = 15
    versions: int = 1000
    fault_elements: int = 1 << 20
    every: int = 10
    crowds: tuple[int, int] = (8, 8)


QUICK = Size(elements=1 << 20, rounds=2, versions=30, fault_elements=1 << 18, every=6, crowds=(2, 4))

TARGETS = {
    "over_redis": Target("over_redis", "time to deliver an optimizer step, relative to Redis", 1.0, 0.5, less=True),
    "over_folder": Target(
        "over_folder", "time to deliver an optimizer step, relative to a synced directory", 1.0, 0.5, less=True
    ),
    "new_over_redis": Target(
        "new_over_redis", "time to deliver all-new weights, relative to Redis", 1.0, 0.5, less=True
    ),
    "new_over_folder": Target("new_over_folder", "the same, relative to a synced directory", 1.0, 0.5, less=True),
    "smaller": Target("smaller", "size of the weights divided by the size of one step's delta", 15, None),
    "applied_ms": Target("applied_ms", "ms to apply a delta and verify its digest", 50, None, less=True),
    "same_bits": Target("same_bits", "1 if the received weights are bit-identical", 1, None),
    "mixed": Target("mixed", "reads during faults that returned unpublished weights", 0, None, less=True),
    "back": Target("back", "readers that got an older version after a newer one", 0, None, less=True),
    "lost": Target("lost", "reads that missed an acknowledged version", 0, None, less=True),
    "unserved": Target("unserved", "readers that joined at once and got nothing", 0, None, less=True),
    "crowded": Target("crowded", "slowdown of a publish while readers join", 1.5, None, less=True),
    "crowded_apart": Target("crowded_apart", "the same, if the readers have their own core", 1.5, None, less=True),
}


# --- Parts. Each returns its raw measurements, and the figures that are compared with TARGETS.


def speed(size: Size) -> tuple[dict[str, Any], dict[str, float | None]]:
    """Measure the time until the last reader has a new version, for each system."""
    with _cluster() as cluster:
        running, missing = [], {}
        for make in (systems.ours, systems.redis, systems.folder):
            try:
                running.append(make(cluster, size.elements, READERS))
            except Unavailable as unavailable:
                missing[make.__name__] = str(unavailable)
        for system in running:
            system.start()
            system.publish("renewed")
        rows: list[dict[str, Any]] = []
        for order in ("step", "renewed"):
            for number in range(size.rounds):
                at = number % len(running)
                rows += [
                    {"order": order, "round": number, "system": system.name, **system.publish(order)}
                    for system in (*running[at:], *running[:at])
                ]

    def ratio_to(peer: str, order: str) -> float | None:
        times = {(row["system"], row["round"]): row["read_ms"] for row in rows if row["order"] == order}
        ratios = [times["ours", at] / times[peer, at] for at in range(size.rounds) if (peer, at) in times]
        return round(statistics.median(ratios), 3) if ratios else None

    figures = {
        "over_redis": ratio_to("redis", "step"),
        "over_folder": ratio_to("folder", "step"),
        "new_over_redis": ratio_to("redis", "renewed"),
        "new_over_folder": ratio_to("folder", "renewed"),
    }
    return {"missing": missing, "rounds": rows}, figures


def deltas(size: Size) -> tuple[dict[str, Any], dict[str, float | None]]:
    """Measure the size of an optimizer step's delta, and the time to create and apply it."""
    trained, cache = SyntheticWeights(size.elements), VersionCache()
    last, rows, same = None, [], True
    for _ in range(max(4, size.rounds)):
        weights = NamedTensors(written({"w": (BF16, trained.step())}).raw)
        began = time.perf_counter()
        last = packed(weights, None, NonFinite.REJECT, last)
        made_ms = (time.perf_counter() - began) * 1000
        if last.delta is None:
            cache.whole(last.flat.copy(), last.size, last.named)
            continue
        flat, delta_size = last.delta
        began = time.perf_counter()
        same &= cache.lead_on([Delta(flat.view(np.uint8)[:delta_size])], last.size, last.named)
        result = cache.taken(last.size)
        applied_ms = (time.perf_counter() - began) * 1000
        same &= result.raw.tobytes() == weights.raw.tobytes()
        del result  # its memory is reused only if nothing refers to it
        rows.append({"bytes": delta_size, "made_ms": round(made_ms, 2), "applied_ms": round(applied_ms, 2)})
    figures: dict[str, float | None] = {
        "smaller": round(size.elements * 2 / statistics.median(row["bytes"] for row in rows), 1),
        "applied_ms": statistics.median(row["applied_ms"] for row in rows[1:]),
        "same_bits": float(same),
    }
    return {"steps": rows}, figures


def faults(size: Size) -> tuple[dict[str, Any], dict[str, float | None]]:
    """Publish while leaders, readers and the trainer are killed, and check every read."""
    with _cluster() as cluster:
        command = [sys.executable, "-m", "benchmarks.publish.fault_node", cluster.endpoints]
        session = ["--session", str(cluster.folder / "trainer.session")]
        work = ["--elements", str(size.fault_elements), "--versions", str(size.versions)]
        trainer = cluster.start_child("trainer", [*command, *session, *work])
        readers = [cluster.start_child(f"reader {at}", command) for at in range(2)]
        kills = {"leader": 0, "reader": 0, "trainer": 0}
        for number, version in enumerate(range(size.every, size.versions, size.every)):
            cluster.wait_for(lambda at=version: _reached(trainer, at), f"version {version}", WAIT_S, poll_s=0.05)
            victim = list(kills)[number % len(kills)]
            kills[victim] += 1
            if victim == "leader":
                node = cluster.leader_of(number // len(kills) % len(GROUPS))
                cluster.kill(node)
                cluster.start_server(node)
                cluster.await_leaders(GROUPS)
            else:
                child = trainer if victim == "trainer" else readers[number // len(kills) % len(readers)]
                child.kill()
                child.start()
        cluster.wait_for(lambda: _reached(trainer, size.versions), "the last version", WAIT_S, poll_s=0.05)
        logs = [parse_events(one.log.read_text(errors="replace")) for one in (trainer, *readers)]
    judged = judge(logs[0], logs[1:])
    reads = sum("version" in event for events in logs[1:] for event in events)
    return {"versions": size.versions, "killed": kills, "reads": reads, **judged}, judged


def judge(trained: list[dict[str, Any]], read: list[list[dict[str, Any]]]) -> dict[str, float | None]:
    """Count incorrect reads, given the events of the trainer and of each reader.

    `mixed` reads returned weights that were never published. `back` reads returned an older version than the previous
    read. `lost` reads missed a version that was already acknowledged.
    """
    offered = {(event["offered"], event["digest"]) for event in trained if "offered" in event}
    acknowledged = [(event["at"], event["published"]) for event in trained if "published" in event]
    mixed = back = lost = 0
    digests: dict[int, str] = {}
    for events in read:
        before, min_version = 0, 0
        for event in events:
            if "ready" in event:
                before = 0  # The reader has restarted.
            elif "asked" in event:
                min_version = max((version for at, version in acknowledged if at < event["at"]), default=0)
            elif "version" in event:
                version, digest = event["version"], event["digest"]
                mixed += (version, digest) not in offered or digests.setdefault(version, digest) != digest
                back += version < before
                lost += version < min_version
                before = version
    return {"mixed": mixed, "back": back, "lost": lost}


def crowd(size: Size) -> tuple[dict[str, Any], dict[str, float | None]]:
    """Measure the time to publish while many readers join at once.

    In the first run, all processes share all cores. In the second, the joining readers have the last core to
    themselves, as if they ran on another machine.
    """
    cores = sorted(os.sched_getaffinity(0))
    measured, figures = _crowd(size, cores, cores)
    if len(cores) > 1:
        try:
            measured["apart"], apart = _crowd(size, cores[:-1], cores[-1:])
        finally:
            os.sched_setaffinity(0, cores)
        figures["crowded_apart"] = apart["crowded"]
        figures["unserved"] = (figures["unserved"] or 0) + (apart["unserved"] or 0)
    return measured, figures


def _crowd(size: Size, cores: list[int], crowd_cores: list[int]) -> tuple[dict[str, Any], dict[str, float | None]]:
    os.sched_setaffinity(0, cores)  # Child processes inherit the affinity.
    with _cluster() as cluster:
        system = systems.ours(cluster, size.elements, 1)
        system.start()
        system.publish("renewed")
        alone = [system.publish("step")["published_ms"] for _ in range(max(3, size.rounds))]
        go, (processes, per_process) = cluster.folder / "go", size.crowds
        command = [sys.executable, "-m", "benchmarks.publish.crowd", cluster.endpoints, "--go", str(go)]
        os.sched_setaffinity(0, crowd_cores)
        joining = [
            cluster.start_child(f"crowd {at}", [*command, "--readers", str(per_process)]) for at in range(processes)
        ]
        cluster.wait_for(lambda: all(_events(child, "ready") for child in joining), "readers", START_S)
        go.touch()
        began, meanwhile = time.monotonic(), []
        while any(child.running for child in joining):
            meanwhile.append(system.publish("step")["published_ms"])
        took_s = time.monotonic() - began
        served = sum(len(_events(child, "joined")) for child in joining)
    figures = {
        "unserved": float(processes * per_process - served),
        "crowded": round(statistics.median(meanwhile) / statistics.median(alone), 2) if meanwhile else None,
    }
    return {"joined_s": round(took_s, 2), "alone_ms": alone, "meanwhile_ms": meanwhile}, figures


PARTS: dict[str, Callable[[Size], tuple[dict[str, Any], dict[str, float | None]]]] = {
    "speed": speed,
    "deltas": deltas,
    "faults": faults,
    "crowd": crowd,
}


def _cluster() -> Cluster:
    cluster = Cluster(3)
    try:
        cluster.start()
        cluster.await_leaders(GROUPS)
    except BaseException:
        cluster.close()
        raise
    return cluster


def _events(child: Child, key: str) -> list[dict[str, Any]]:
    return [one for one in parse_events(child.output()) if key in one]


def _reached(trainer: Child, version: int) -> bool:
    if trainer.code not in (None, 0):
        raise RuntimeError(f"the trainer exited: {trainer.last_words()}")
    return any(one["published"] >= version for one in _events(trainer, "published"))


# --- results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", default=",".join(PARTS), help="comma-separated (default: all)")
    parser.add_argument("--quick", action="store_true", help="use a small model; takes a minute")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too; results of other parts are kept")
    options = parser.parse_args()
    names = options.parts.split(",")
    if unknown := [name for name in names if name not in PARTS]:
        parser.error(f"--parts {unknown[0]!r}: expected some of {', '.join(PARTS)}")
    before = _stored(options.out)
    parts = {name: before["parts"][name] for name in PARTS if name in before["parts"]}
    figures = {one["name"]: one for one in before["figures"]}
    for name in names:
        print(f"{name} ...", file=sys.stderr, flush=True)
        measured, values = PARTS[name](QUICK if options.quick else Size())
        parts[name] = {"command": machine.command("publish"), "quick": options.quick, **measured}
        figures.update({key: TARGETS[key].judged(value) for key, value in values.items()})
        result = {
            "benchmark": "publish",
            "command": f"python -m benchmarks.publish --parts {','.join(parts)}",
            "machine": machine.machine(),
            "versions": machine.versions(),
            "parts": parts,
            "figures": [figures.get(name) or target.judged(None) for name, target in TARGETS.items()],
        }
        if options.out:  # Save after each part, so that a later failure loses nothing.
            results.save(result, options.out)
    results.write(result, None)


def _stored(out: str | None) -> dict[str, Any]:
    """Return the results that the output file already holds."""
    path = Path(out) if out else None
    result = json.loads(path.read_text()) if path is not None and path.exists() else {}
    return result if result.get("benchmark") == "publish" else {"parts": {}, "figures": []}


if __name__ == "__main__":
    main()
