"""Gives a name to a new model, and checks that the old model's handles stop working (M4 one-model-per-name).

A replacement takes a model back in time, which the ledger forbids. Each rollout therefore has a small model of its own,
which shares the story's servers and faults.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import numpy as np

import paramserver
from paramserver.consensus.simulation.errors import Violated
from paramserver.errors import NotFound, ParameterServerError
from paramserver.lab.simulation.online.servers import Servers
from paramserver.lab.simulation.online.stage import TIMEOUT_S, Stage
from paramserver.lab.simulation.unattended.clients import SimulatedClient
from paramserver.lab.simulation.unattended.programs import sleep, wait_until
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.worker.api.model.model import Model

TABLE, KEYS = "votes", np.arange(1)
MAX_ROWS = 50_000
"""More than the story's small model has, so that the rollout's own models decide which group is the emptiest."""
SEPARATIONS_S = (0.6, 1.5, 2.5)
"""How long the old model's group cannot learn of the replacement."""
POLL_S = 0.01
CHECK_TIMEOUT_S = 0.3


class _OldHandles(NamedTuple):
    worker: Model
    reader: Model


class Rollout:
    """One replacement. Its methods raise `ParameterServerError` if a fault stops them."""

    def __init__(self, stage: Stage, servers: Servers, source: random.Random) -> None:
        self._stage, self._servers = stage, servers
        self.name = f"rollout-{source.randrange(1 << 30)}"
        self._separation_s = source.choice(SEPARATIONS_S)

    def load_over(self, client: SimulatedClient) -> None:
        path = self._stage.root / f"{self.name}.npz"
        with self._old_model(client) as old:
            client.save(self.name, path, timeout=TIMEOUT_S)
            _push(old.worker)
            self._stage.begin(f"a fault during the load of {self.name}", partial(self._separate_during_load, old))
            client.load(path, replace=True, force=True, timeout=2 * TIMEOUT_S)
            self._check(old, "the load has returned")
            self._note_move(old, client.model(self.name))

    def reuse_name(self, client: SimulatedClient) -> None:
        """Create the model again as soon as its name is free, while another process still waits for the deletion."""
        with self._old_model(client) as old:
            self._servers.separate_leaders(old.worker.groups[0], self._separation_s)
            self._stage.begin(f"the deletion of {self.name}", self._delete)
            if self._await_free_name(client):
                with self._open(client, self.name, rank=0) as new:
                    _push(new)
                    self._check(old, "a new model of that name has acknowledged a push")
                    self._note_move(old, new)

    @contextlib.contextmanager
    def _old_model(self, client: SimulatedClient) -> Iterator[_OldHandles]:
        """Train the model in another process. A deleted model leaves an emptier group, which the next model gets."""
        placeholder = f"{self.name}-placeholder"
        with self._stage.client(f"a user of {self.name}") as user:
            self._open(client, placeholder).close()
            old = _OldHandles(self._open(user, self.name, rank=0), user.model(self.name))
            client.delete(placeholder)
            _push(old.worker)
            yield old

    def _open(self, client: SimulatedClient, name: str, rank: int | None = None) -> Model:
        tables = {TABLE: paramserver.table(1, paramserver.sgd(1.0), max_rows=MAX_ROWS, init_scale=0, buckets=1)}
        return client.model(name, tables=tables, mode=paramserver.asp(), rank=rank, ranks=1)

    def _separate_during_load(self, old: _OldHandles) -> None:
        def is_loading() -> bool:
            leader = self._stage.world.leader(CATALOGUE_GROUP)
            loading = None if leader is None else leader.parts.catalogue.being_loaded(self.name)
            return loading is not None and loading.complete

        if wait_until(is_loading, TIMEOUT_S, POLL_S):
            self._servers.separate_leaders(old.worker.groups[0], self._separation_s)

    def _delete(self) -> None:
        with contextlib.suppress(ParameterServerError), self._stage.client("operator") as client:
            client.delete(self.name, force=True)

    def _await_free_name(self, client: SimulatedClient) -> bool:
        deadline_s = self._stage.now_s + TIMEOUT_S
        while self._stage.now_s < deadline_s:
            try:
                client.describe(self.name)
            except NotFound:
                return True
            sleep(POLL_S)
        return False

    def _check(self, old: _OldHandles, moment: str) -> None:
        with contextlib.suppress(ParameterServerError):
            old.reader.tables[TABLE].lookup(KEYS, consistency=paramserver.LINEARIZABLE, timeout=CHECK_TIMEOUT_S)
            raise Violated(f"a replaced model is read: {moment}, but a lookup confirms the old rows of {self.name}")
        with contextlib.suppress(ParameterServerError):
            _push(old.worker, CHECK_TIMEOUT_S)
            raise Violated(f"a replaced model is trained: {moment}, but the old {self.name} acknowledges a push")

    def _note_move(self, old: _OldHandles, new: Model) -> None:
        if new.groups != old.worker.groups:
            self._stage.reach("names moved to another group")


def _push(model: Model, timeout_s: float = TIMEOUT_S) -> None:
    model.push(rows={TABLE: (KEYS, np.ones((len(KEYS), 1), np.float32))}, timeout=timeout_s).result()
