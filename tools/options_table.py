"""Generates the table of the options that each training mode accepts (docs/when-to-use.md).

Each cell is the outcome of a public call to a temporary server, so the table contains no copy of the product's rules.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np

import paramserver
from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.lab.cluster import Cluster

WEIGHTS = {"w": np.ones(4, np.float32), "b": np.ones(1, np.float32)}
SGD = paramserver.sgd(0.1)

MODES: dict[str, dict[str, Any]] = {
    "Synchronous": {"mode": paramserver.bsp(), "rank": 0},
    "Elastic": {"mode": paramserver.bsp(elastic=True), "rank": 0},
    "SSP": {"mode": paramserver.ssp(), "rank": 0},
    "ASP": {"mode": paramserver.asp(), "rank": 0},
    "Rounds": {"mode": paramserver.rounds(grace=0)},
}
"""The table's columns, with the arguments of `Client.model` that select each mode."""


@dataclass(frozen=True)
class Option:
    """A row of the table: arguments of `Client.model`, and optionally a call on the opened model."""

    label: str
    arguments: dict[str, Any] = field(default_factory=dict)
    call: Callable[[paramserver.Model], object] | None = None


OPTIONS = (
    Option('`rank="any"`', {"rank": "any"}),
    Option("Several parameter groups", {"param_groups": [{"params": ["b"], "learning_rate": 0.2}]}),
    Option("Embedding tables", {"tables": {"items": paramserver.table(dim=2, optimizer=SGD, max_rows=10)}}),
    Option("`max_grad_norm`", {"max_grad_norm": 1.0}),
    Option("`clip_norm`, `reject_norm`", {"clip_norm": 1.0, "reject_norm": 10.0}),
    Option("Gradient compression", {"codec": "int8"}),
    Option("`local_update`", {"local_update": True}),
    Option("`gather()`", call=lambda model: model.gather(1, step=0)),
    Option("`pull(version=)`", call=lambda model: model.pull(version=0)),
    Option("`set_learning_rate(from_step=)`", call=lambda model: model.set_learning_rate(0.2, from_step=5)),
)


def accepts(client: paramserver.Client, name: str, mode: str, option: Option) -> bool:
    """Create the model `name` with the option, and return False if the client or the server rejects that."""
    arguments = MODES[mode] | option.arguments
    try:
        with client.model(name, WEIGHTS, optimizer=SGD, ranks=1, initial=WEIGHTS, **arguments) as model:
            if "rank" not in arguments:
                model.join()
            if option.call is not None:
                option.call(model)
    except InvalidArgument, FailedPrecondition:
        return False
    return True


@functools.cache
def table() -> str:
    """Return the table as Markdown. Raises RuntimeError if no mode accepts an option, because its probe is wrong."""
    lines = [f"| Option | {' | '.join(MODES)} |", "|---" * (1 + len(MODES)) + "|"]
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints) as client:
        for number, option in enumerate(OPTIONS):
            cells = ["yes" if accepts(client, f"{mode}-{number}", mode, option) else "no" for mode in MODES]
            if "yes" not in cells:
                raise RuntimeError(f"every mode rejects {option.label}; correct its entry in OPTIONS")
            lines.append(f"| {option.label} | {' | '.join(cells)} |")
    return "\n".join(lines)
