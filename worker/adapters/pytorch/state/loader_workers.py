"""Lets the worker processes of a data loader continue their random numbers after a restart.

A worker attaches the state of its global generators to each batch. A restarted worker begins with the state of its
last batch that the script received. No seed is changed, so a run has the same augmentation as without `track()`.
"""

from __future__ import annotations

import contextlib
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.state.random_state import host_random_state, set_host_random_state
from paramserver.worker.api import plain_data

WorkerStates = Mapping[int, Mapping[str, bytes]]
"""By worker and generator, the compressed state. Generators that a worker has never used are left out."""


@contextlib.contextmanager
def reporting_workers(loader: Any, states: WorkerStates) -> Iterator[None]:
    """The workers that are started in this context begin with `states`, and yield (batch, worker, its states)."""
    worker = _Worker(loader.worker_init_fn, loader.collate_fn, states)
    loader.worker_init_fn, loader.collate_fn = worker.start, worker.report
    try:
        yield
    finally:
        loader.worker_init_fn, loader.collate_fn = worker.init, worker.collate


class _Worker:
    """Each worker process gets a copy."""

    def __init__(self, init: Callable[[int], None] | None, collate: Callable[[Any], Any], states: WorkerStates) -> None:
        self.init, self.collate, self._states = init, collate, dict(states)
        self._seeded: dict[str, bytes] = {}

    def start(self, index: int) -> None:
        if self.init is not None:
            self.init(index)
        self._seeded = _generators()
        stored = self._states.get(index, {})
        set_host_random_state({name: plain_data.loads(zlib.decompress(one)) for name, one in stored.items()})

    def report(self, samples: Any) -> tuple[Any, int, dict[str, bytes]]:
        batch = self.collate(samples)
        used = {name: zlib.compress(one, 1) for name, one in _generators().items() if one != self._seeded[name]}
        return batch, torch.utils.data.get_worker_info().id, used


def _generators() -> dict[str, bytes]:
    return {name: plain_data.dumps(state, name, sys.maxsize) for name, state in host_random_state().items()}
