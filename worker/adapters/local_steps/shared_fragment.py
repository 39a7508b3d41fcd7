"""Exchanges a DiLoCo fragment for a process group, where each process handles only its share of the weights.

A fragment is a set of tensors that are exchanged together. Every process has a `SharedFragment` and must call its
methods in the same order. A process's share consists of flat slices of the tensors. The arithmetic in `Fragment` is
elementwise, so it works on these slices unchanged.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from paramserver import errors
from paramserver.model.spec import ModelSpec
from paramserver.worker.adapters.local_steps.fragment import EXCHANGE_S_MAX, Fragment
from paramserver.worker.adapters.local_steps.replica import Divisible
from paramserver.worker.adapters.local_steps.settings import DiLoCoSettings
from paramserver.worker.adapters.shares.connections import Connections
from paramserver.worker.adapters.shares.rounds import SharedRounds
from paramserver.worker.api.model.model import Model
from paramserver.worker.probe import StepProbe, cannot_rehearse
from paramserver.worker.push.gradients import Norms
from paramserver.worker.types.tensors import Array


class SharedFragment(Fragment):
    def __init__(
        self,
        connections: Connections,
        settings: DiLoCoSettings,
        replica: Divisible,
        model: Model | None,
        parameters: Mapping[str, str],
        buffers: Mapping[str, str],
    ) -> None:
        """`model` is None except in the first process."""
        self._timeout = settings.timeout
        norms = Norms(settings.options.get("clip_norm"), settings.options.get("reject_norm"))
        self._rounds = SharedRounds(connections, model, norms)
        self._rounds.waits_for_live = settings.grace is None
        self._share = self._rounds.share
        super().__init__(replica.parts(self._share, {**parameters, **buffers}), model, parameters, buffers)
        self._values: Array | None = None
        """The contribution that `send` is putting together."""
        self._probe = StepProbe.if_rehearsing(self._spec.name)

    @property
    def _spec(self) -> ModelSpec:
        return self._share.layout.spec

    def fetch(self, timeout: float | None) -> None:
        self._rounds.join(timeout)
        self._rounds.pull_newest(timeout)
        self.round, self._received = self._rounds.step, self._share.split(self._rounds.weights)

    def _room_for(self, stored: str, local: Array) -> Array:
        if self._values is None:
            self._values = self._share.new()
        return self._values[self._share.parts[stored]]

    def _contribute(self, moved: dict[str, Array], buffers: Mapping[str, Any], weight: int) -> None:
        values, self._values = self._values, None
        assert values is not None
        try:
            self._rounds.contribute(values, buffers, weight, EXCHANGE_S_MAX)
        except errors.NonFinite as error:
            self._rejected = error
            self._rounds.sit_out(EXCHANGE_S_MAX)

    def _await(self, seconds: float) -> dict[str, Any]:
        found = self._rounds.outcome(seconds, self._timeout)
        if "why" not in found:
            self._received = self._share.split(self._rounds.weights)
            if self._probe is not None:
                if self._probe.agenda.steps:
                    raise cannot_rehearse()
                self._probe.write(found["round"], found["round"], 0, {})
                self._probe.delay(found["round"])
        return found

    def live_waits(self) -> int:
        return self._rounds.live_waits()

    def is_deserted(self) -> bool:
        return self._rounds.lacks_members()

    def close(self) -> None:
        self._rounds.close()
