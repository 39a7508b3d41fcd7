"""Measure how soon readers get new weights: compared with Redis and a directory, during faults, and with many readers.

    python -m benchmarks.publish --out benchmarks/results/publish.json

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
from benchmarks.publish.orders import told
from benchmarks.publish.weights import Trained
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
    """`elements`: of the model; `struck`: of the one that is published through faults. `crowds`: processes, and readers
    in each."""

    elements: int = 32 << 20
    rounds: int = 15
    versions: int = 1000
    struck: int = 1 << 20
    every: int = 10
    crowds: tuple[int, int] = (8, 8)


QUICK = Size(elements=1 << 20, rounds=2, versions=30, struck=1 << 18, every=6, crowds=(2, 4))

TARGETS = {
    "over_redis": Target("over_redis", "until the last reader has an optimizer step, over Redis", 1.0, 0.5, less=True),
    "over_folder": Target(
        "over_folder", "until the last reader has an optimizer step, over a synced folder", 1.0, 0.5, less=True
    ),
    "new_over_redis": Target("new_over_redis", "the same, where all bits are new, over Redis", 1.0, 0.5, less=True),
    "new_over_folder": Target("new_over_folder", "the same, over a synced folder", 1.0, 0.5, less=True),
    "smaller": Target("smaller", "bytes of the weights, over those of an optimizer step", 15, None),
    "applied_ms": Target("applied_ms", "ms, a step put into place and its digest checked", 50, None, less=True),
    "same_bits": Target("same_bits", "1 if the bits are those that were trained", 1, None),
    "mixed": Target("mixed", "versions read through faults that nobody published", 0, None, less=True),
    "back": Target("back", "readers that got an older version after a newer one", 0, None, less=True),
    "lost": Target("lost", "reads that missed an acknowledged version", 0, None, less=True),
    "unserved": Target("unserved", "readers that joined at once and got nothing", 0, None, less=True),
    "crowded": Target("crowded", "ms of a publish while they join, over one alone", 1.5, None, less=True),
    "crowded_apart": Target("crowded_apart", "the same, where they have a core of their own", 1.5, None, less=True),
}


# --- parts: each returns what it measured, and its figures


def speed(size: Size) -> tuple[dict[str, Any], dict[str, float | None]]:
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

    def over(peer: str, order: str) -> float | None:
        times = {(one["system"], one["round"]): one["read_ms"] for one in rows if one["order"] == order}
        both = [times["ours", at] / times[peer, at] for at in range(size.rounds) if (peer, at) in times]
        return round(statistics.median(both), 3) if both else None

    figures = {
        "over_redis": over("redis", "step"),
        "over_folder": over("folder", "step"),
        "new_over_redis": over("redis", "renewed"),
        "new_over_folder": over("folder", "renewed"),
    }
    return {"missing": missing, "rounds": rows}, figures


def deltas(size: Size) -> tuple[dict[str, Any], dict[str, float | None]]:
    trained, held = Trained(size.elements), VersionCache()
    last, rows, same = None, [], True
    for _ in range(max(4, size.rounds)):
        weights = NamedTensors(written({"w": (BF16, trained.step())}).raw)
        began = time.perf_counter()
        last = packed(weights, None, NonFinite.REJECT, last)
        made_ms = (time.perf_counter() - began) * 1000
        if last.delta is None:
            held.whole(last.flat.copy(), last.size, last.named)
            continue
        flat, delta_size = last.delta
        began = time.perf_counter()
        same &= held.lead_on([Delta(flat.view(np.uint8)[:delta_size])], last.size, last.named)
        found = held.taken(last.size)
        applied_ms = (time.perf_counter() - began) * 1000
        same &= found.raw.tobytes() == weights.raw.tobytes()
        del found  # its memory is reused only if nothing refers to it
        rows.append({"bytes": delta_size, "made_ms": round(made_ms, 2), "applied_ms": round(applied_ms, 2)})
    figures: dict[str, float | None] = {
        "smaller": round(size.elements * 2 / statistics.median(one["bytes"] for one in rows), 1),
        "applied_ms": statistics.median(one["applied_ms"] for one in rows[1:]),
        "same_bits": float(same),
    }
    return {"steps": rows}, figures


def faults(size: Size) -> tuple[dict[str, Any], dict[str, float | None]]:
    with _cluster() as cluster:
        line = [sys.executable, "-m", "benchmarks.publish.struck", cluster.endpoints]
        session = ["--session", str(cluster.folder / "trainer.session")]
        work = ["--elements", str(size.struck), "--versions", str(size.versions)]
        trainer = cluster.start_child("trainer", [*line, *session, *work])
        readers = [cluster.start_child(f"reader {at}", line) for at in range(2)]
        kills = {"leader": 0, "reader": 0, "trainer": 0}
        for number, version in enumerate(range(size.every, size.versions, size.every)):
            cluster.wait_for(lambda at=version: _reached(trainer, at), f"version {version}", WAIT_S, poll_s=0.05)
            what = list(kills)[number % len(kills)]
            kills[what] += 1
            if what == "leader":
                node = cluster.leader_of(number // len(kills) % len(GROUPS))
                cluster.kill(node)
                cluster.start_server(node)
                cluster.await_leaders(GROUPS)
            else:
                child = trainer if what == "trainer" else readers[number // len(kills) % len(readers)]
                child.kill()
                child.start()
        cluster.wait_for(lambda: _reached(trainer, size.versions), "the last version", WAIT_S, poll_s=0.05)
        ends = [told(one.log.read_text(errors="replace")) for one in (trainer, *readers)]
    judged = judge(ends[0], ends[1:])
    reads = sum("version" in fact for facts in ends[1:] for fact in facts)
    return {"versions": size.versions, "killed": kills, "reads": reads, **judged}, judged


def judge(trained: list[dict[str, Any]], read: list[list[dict[str, Any]]]) -> dict[str, float | None]:
    offered = {(fact["offered"], fact["digest"]) for fact in trained if "offered" in fact}
    acknowledged = [(fact["at"], fact["published"]) for fact in trained if "published" in fact]
    mixed = back = lost = 0
    digests: dict[int, str] = {}
    for facts in read:
        before, least = 0, 0
        for fact in facts:
            if "ready" in fact:
                before = 0  # another life
            elif "asked" in fact:
                least = max((version for at, version in acknowledged if at < fact["at"]), default=0)
            elif "version" in fact:
                version, named = fact["version"], fact["digest"]
                mixed += (version, named) not in offered or digests.setdefault(version, named) != named
                back += version < before
                lost += version < least
                before = version
    return {"mixed": mixed, "back": back, "lost": lost}


def crowd(size: Size) -> tuple[dict[str, Any], dict[str, float | None]]:
    """Twice: all on the same cores; and readers that join on the last one, as on a machine of their own, while servers
    and trainer have the others from the start."""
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
    os.sched_setaffinity(0, cores)  # processes inherit it
    with _cluster() as cluster:
        system = systems.ours(cluster, size.elements, 1)
        system.start()
        system.publish("renewed")
        alone = [system.publish("step")["published_ms"] for _ in range(max(3, size.rounds))]
        go, (processes, each) = cluster.folder / "go", size.crowds
        line = [sys.executable, "-m", "benchmarks.publish.crowd", cluster.endpoints, "--go", str(go)]
        os.sched_setaffinity(0, crowd_cores)
        joining = [cluster.start_child(f"crowd {at}", [*line, "--readers", str(each)]) for at in range(processes)]
        cluster.wait_for(lambda: all(_facts(one, "ready") for one in joining), "readers", START_S)
        go.touch()
        began, meanwhile = time.monotonic(), []
        while any(one.running for one in joining):
            meanwhile.append(system.publish("step")["published_ms"])
        took_s = time.monotonic() - began
        served = sum(len(_facts(one, "joined")) for one in joining)
    figures = {
        "unserved": float(processes * each - served),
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


def _facts(child: Child, key: str) -> list[dict[str, Any]]:
    return [one for one in told(child.output()) if key in one]


def _reached(trainer: Child, version: int) -> bool:
    if trainer.code not in (None, 0):
        raise RuntimeError(f"the trainer ended: {trainer.last_words()}")
    return any(one["published"] >= version for one in _facts(trainer, "published"))


# --- results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", default=",".join(PARTS), help="comma-separated (default: all)")
    parser.add_argument("--quick", action="store_true", help="use a small model; takes a minute")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too; results of other parts are kept")
    options = parser.parse_args()
    names = options.parts.split(",")
    if unknown := [one for one in names if one not in PARTS]:
        parser.error(f"--parts {unknown[0]!r}: expected some of {', '.join(PARTS)}")
    before = _before(options.out)
    parts = {name: before["parts"][name] for name in PARTS if name in before["parts"]}
    figures = {one["name"]: one for one in before["figures"]}
    for name in names:
        print(f"{name} ...", file=sys.stderr, flush=True)
        measured, values = PARTS[name](QUICK if options.quick else Size())
        parts[name] = {"command": machine.command("publish"), "quick": options.quick, **measured}
        figures.update({key: TARGETS[key].judged(value) for key, value in values.items()})
        found = {
            "benchmark": "publish",
            "command": f"python -m benchmarks.publish --parts {','.join(parts)}",
            "machine": machine.machine(),
            "versions": machine.versions(),
            "parts": parts,
            "figures": [figures.get(name) or target.judged(None) for name, target in TARGETS.items()],
        }
        if options.out:  # after each part: a later one may fail
            results.save(found, options.out)
    results.write(found, None)


def _before(out: str | None) -> dict[str, Any]:
    """What the file holds already."""
    path = Path(out) if out else None
    found = json.loads(path.read_text()) if path is not None and path.exists() else {}
    return found if found.get("benchmark") == "publish" else {"parts": {}, "figures": []}


if __name__ == "__main__":
    main()
