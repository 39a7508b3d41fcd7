"""Decides when leases of ranks, of initialization and of pins are over (I4 leases-end-by-command).

Owns the lease clock of group 0's leader. A lease counts from the latest of three moments: its last renewal here, when
it was first seen here, and when this leadership began. So after a change of leader every lease is a whole one again.
Invariants: this code only says what to propose, apply decides; without leadership nothing is ever due (bug:
leader_without_quorum_goes_on). Renewals are not logged. Must not know: how commands are proposed; wall-clock time.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.catalogue.commands import ExpireLease, PinAdvanced
from paramserver.server.catalogue.state import ModelId, ModelRecord, PinStage

PIN_LIFE_MS = 30 * 60_000
"""A pin ends after this time even if it is renewed, since it costs memory on every replica. When one ends, the
time of the others begins anew: who saves a whole cluster releases one after the other."""


@dataclass(frozen=True, slots=True)
class LeaseKey:
    """A lease under one epoch; a new claim has a new epoch, and so another key."""

    model: ModelId
    rank: int
    epoch: int
    initialization: bool = False
    pin: bool = False
    """Of the model's pin; `epoch` is its number."""


class LeaseClock:
    """All times in monotonic milliseconds of the host."""

    def __init__(self, lease_ms: int) -> None:
        self.lease_ms = lease_ms
        self._leading = False
        self._counted_from: dict[LeaseKey, int] = {}
        self._seen_from: dict[LeaseKey, int] = {}
        """Of pins: since when they are known here."""

    def leading(self, models: Mapping[ModelId, ModelRecord], now_ms: int) -> None:
        self._leading = True
        self._counted_from = dict.fromkeys(_held(models), now_ms)

    def deposed(self) -> None:
        self._leading = False
        self._counted_from.clear()
        self._seen_from.clear()

    def renewed(self, key: LeaseKey, now_ms: int) -> None:
        if self._leading:
            self._counted_from[key] = now_ms

    def due(self, models: Mapping[ModelId, ModelRecord], now_ms: int) -> list[ExpireLease | PinAdvanced]:
        """Commands for the leases that are over. Leases not seen before begin to count now."""
        if not self._leading:
            return []
        held = list(_held(models))
        self._counted_from = {key: self._counted_from.get(key, now_ms) for key in held}
        pins = {key for key in held if key.pin}
        known = self._seen_from if self._seen_from.keys() <= pins else {}
        self._seen_from = {key: known.get(key, now_ms) for key in pins}
        return [_end(models, key) for key in held if self._over(key, now_ms)]

    def _over(self, key: LeaseKey, now_ms: int) -> bool:
        lived_ms = now_ms - self._seen_from.get(key, now_ms)
        return now_ms - self._counted_from[key] >= self.lease_ms or lived_ms >= PIN_LIFE_MS

    def ends_in_ms(self, key: LeaseKey, now_ms: int) -> int:
        """Until the lease ends if it is not renewed; a whole lease where it is not counted yet."""
        return max(0, self._counted_from.get(key, now_ms) + self.lease_ms - now_ms)


def _held(models: Mapping[ModelId, ModelRecord]) -> Iterator[LeaseKey]:
    for model in models.values():
        if model.initialization.session and not model.open:
            yield LeaseKey(model.model, 0, model.initialization.epoch, initialization=True)
        for rank, lease in enumerate(model.leases):
            if lease.held:
                yield LeaseKey(model.model, rank, lease.epoch)
        if model.pinned is not None:
            yield LeaseKey(model.model, 0, model.pinned.number, pin=True)


def _end(models: Mapping[ModelId, ModelRecord], key: LeaseKey) -> ExpireLease | PinAdvanced:
    if key.pin:
        return PinAdvanced(key.model, models[key.model].generation, key.epoch, 0, PinStage.ENDED)
    return ExpireLease(key.model, key.rank, key.epoch, key.initialization)
