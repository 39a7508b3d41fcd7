"""Formats the data sizes and traffic rates that `paramserver status` shows for each group and node."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from paramserver.cli.text import escape, table

if TYPE_CHECKING:
    from paramserver.admin.status import Answer, LoadReport

RATES = ("blocks in/s", "in/s", "back/s", "pulled/s")
"""The headings of the rate columns, which are averages over the last ten seconds.

In order, they show the blocks pushed to the server, the bytes pushed, the bytes of updated weights sent back to the
pushing workers, and the bytes sent in response to pulls.
"""


def as_json(answers: Sequence[Answer]) -> dict[str, Any]:
    """Return the sizes, rates and counters of each group and node. Counters start at 0 when a server starts."""
    from paramserver.admin import loads

    return {
        "groups": [asdict(one) for one in loads.by_group(answers)],
        "nodes": [asdict(one) for one in loads.by_node(answers)],
    }


def lines(answers: Sequence[Answer], width: int | None = None) -> list[str]:
    """Format the load of groups and nodes as two tables that are at most `width` columns wide."""
    from paramserver.admin import loads

    groups, nodes = loads.by_group(answers), loads.by_node(answers)
    out: list[str] = []
    if groups:
        rows = [
            (str(one.group), str(one.leader or "none"), str(one.blocks), size(one.weight_bytes),
             size(one.state_bytes), *_rates(one.load))
            for one in groups
        ]  # fmt: skip
        out += ["", *table(("group", "leader", "blocks", "weights", "state", *RATES), rows, width)]
    if nodes:
        rows = [
            (str(one.node), escape(one.zone) or "-", str(one.groups), " ".join(map(str, one.leads)) or "-",
             str(one.blocks_led), size(one.weight_bytes_led), str(one.blocks), size(one.state_bytes),
             *_rates(one.load))
            for one in nodes
        ]  # fmt: skip
        head = ("node", "zone", "groups", "leads", "blocks led", "weights led", "blocks held", "state", *RATES)
        out += ["", *table(head, rows, width)]
    return out


def _rates(load: LoadReport) -> tuple[str, ...]:
    shown = (load.pushed_bytes_per_s, load.returned_bytes_per_s, load.pulled_bytes_per_s)
    return (f"{load.pushes_per_s:.0f}", *(size(round(one)) for one in shown))


def size(count: int) -> str:
    for unit, bytes_each in (("TB", 10**12), ("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1_000)):
        if count >= bytes_each:
            return f"{count / bytes_each:.1f} {unit}"
    return f"{count} B"
