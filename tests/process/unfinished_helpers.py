"""Helpers that train a four-block model and abandon it in the middle of a step."""

import numpy as np

import paramserver

NAMES, SIZE, COMPLETE = ("a", "b", "c", "d"), 1024, 2
KINDS = {"plain": {}, "grouped": {"param_groups": [{"params": ["b"], "weight_decay": 0.1}]}}


def values(step: int) -> dict[str, np.ndarray]:
    return {name: (np.arange(SIZE, dtype=np.float32) % (3 + step + at) - 1) / 4 for at, name in enumerate(NAMES)}


def train(model: paramserver.Model, until: int) -> str:
    while model.step < until:
        model.push_pull(values(model.step)).result()
    return model.pull().digest()


def create(client: paramserver.Client, name: str, kind: str) -> paramserver.Model:
    options = {"optimizer": paramserver.adam(0.1), "initial": values(9), "block_bytes": 4 * SIZE, **KINDS[kind]}
    return client.model(name, values(9), ranks=1, rank=0, **options)


def abandon(client: paramserver.Client, kind: str) -> None:
    """Apply the next step to three of the four blocks."""
    with create(client, kind, kind) as model:
        train(model, COMPLETE)
        step = model.begin()
        for name in NAMES[:3]:
            step.put(name, values(COMPLETE)[name])
        client.model(kind).pull(NAMES[:3], min_version=COMPLETE + 1)
