"""Measures the step times of paramserver, gloo and plain TCP on healthy links."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from benchmarks.network.systems import Gloo, Ours, PlainTcp, Setting
from paramserver.lab.hosts import Hosts
from paramserver.net import flow

OURS, GLOO, TCP, TLS, DEFAULT_BLOCKS, UNCONTROLLED = "paramserver", "gloo", "tcp", "tls", "default blocks", "off"
TURNS, FEW_TURNS = 5, 3
BASE = Setting(workers=4, servers=3, model_mb=48, mbit=200, block_bytes=512 << 10)
"""Larger clusters get slower links, so that the network is the limit and not the CPU that all hosts share."""
SIX = replace(BASE, servers=6, mbit=120)
EIGHT = replace(BASE, workers=8, servers=8, mbit=90)

Row = dict[str, Any]


def measure(setting: Setting, *names: str, turns: int = TURNS, congestion: str | None = None) -> list[Row]:
    """Return a row for each named system. The systems alternate, and each takes one step per turn."""
    with (
        Hosts(setting.workers + setting.servers, mbit=setting.mbit, congestion=congestion) as hosts,
        ExitStack() as stack,
    ):
        systems = {
            OURS: partial(Ours, hosts, setting),
            TLS: partial(Ours, hosts, setting, tls=True),
            UNCONTROLLED: partial(Ours, hosts, setting, environment={flow.ENVIRONMENT: "off"}),
            GLOO: partial(Gloo, hosts, setting),
            TCP: partial(PlainTcp, hosts, setting),
        }
        running = {name: stack.enter_context(systems[name]()) for name in names if name in systems}
        nodes = {name: system.nodes for name, system in running.items()}
        if DEFAULT_BLOCKS in names:
            running[DEFAULT_BLOCKS] = running[OURS]
            nodes[DEFAULT_BLOCKS] = running[OURS].open(range(setting.workers), None)
        clusters = {name: system for name, system in running.items() if isinstance(system, Ours)}
        terms = {name: cluster.terms() for name, cluster in clusters.items()}
        common = {**asdict(setting), "congestion": congestion}
        rows: dict[str, Row] = {name: {"system": name, **common, "transfers": []} for name in names}
        for _ in range(turns):
            for name in names:
                rows[name]["transfers"].append(round(running[name].step(nodes[name]) / setting.transfer_s, 3))
        for name, cluster in clusters.items():
            rows[name]["elections"] = cluster.terms() - terms[name]
            rows[name]["exact"] = all(cluster.ask("exact", nodes[name]))
        return list(rows.values())


def _servers() -> list[Row]:
    rates = {4: 200, 5: 150, 8: 120}
    settings = [replace(BASE, servers=servers, mbit=mbit) for servers, mbit in rates.items()]
    return [row for setting in settings for row in measure(setting, OURS, turns=FEW_TURNS)]


def _variants() -> list[Row]:
    return [
        *measure(BASE, UNCONTROLLED, turns=FEW_TURNS),
        *measure(BASE, OURS, turns=FEW_TURNS, congestion="cubic"),
        *measure(SIX, UNCONTROLLED, turns=FEW_TURNS),
    ]


PARTS: Mapping[str, Callable[[], list[Row]]] = {
    "4x3": lambda: measure(BASE, OURS, TLS, TCP),
    "4x6": lambda: measure(SIX, OURS, GLOO, TCP, DEFAULT_BLOCKS),
    "8x8": lambda: measure(EIGHT, OURS, GLOO, TCP),
    "servers": _servers,
    "variants": _variants,
}
