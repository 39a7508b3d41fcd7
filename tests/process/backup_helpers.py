"""Two models of which the tests take backups."""

from __future__ import annotations

import numpy as np

import paramserver

ELEMENTS = 60_000
ONES = {"w": np.ones(ELEMENTS, np.float32)}


def two_models(client: paramserver.Client) -> list[paramserver.Model]:
    return [
        client.model(name, ONES, optimizer=paramserver.adam(0.1), ranks=1, rank=0, initial=ONES)
        for name in ("first", "second")
    ]
