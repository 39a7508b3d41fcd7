"""Decides when the leases on ranks, model initialization and pins expire (I4 leases-end-by-command).

A pin keeps one version of a model while it is saved. The leader of the metadata group keeps the clock for all these
leases. A lease runs from the latest of three times: its last renewal on this leader, the time when this leader first
saw it, and the start of this leader's term. Renewals are not logged, so every lease gets its full duration again after
a change of leader.

This module only returns commands to propose, and a lease ends when its command is applied. No lease expires on a node
that is not the leader (bug: leader_without_quorum_goes_on).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from paramserver.server.catalogue.commands import ExpireLease, PinAdvanced
from paramserver.server.catalogue.state import ModelId, ModelRecord, PinStage

PIN_LIFE_MS = 30 * 60_000
"""The maximum lifetime of a pin, even if it is renewed. The limit exists because the pinned version takes memory on
every replica. Whenever a pin ends, the lifetime of the other pins restarts. A backup pins many models, so it keeps its
remaining pins as long as it releases one from time to time.
"""


class LeaseKey(NamedTuple):
    """Identifies a lease in one epoch. A new claim has a new epoch, and therefore a new key."""

    model: ModelId
    rank: int
    epoch: int
    initialization: bool = False
    pin: bool = False
    """True for the lease of the model's pin. `epoch` is then the pin's number."""


class LeaseClock:
    """Tracks when each lease was last renewed. All times are in milliseconds of the monotonic clock."""

    def __init__(self, lease_ms: int) -> None:
        self.lease_ms = lease_ms
        self._leading = False
        self._counted_from: dict[LeaseKey, int] = {}
        self._seen_from: dict[LeaseKey, int] = {}
        """The time from which each pin's maximum lifetime is counted."""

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
        """Return the commands that end the expired leases, and start timing any new leases."""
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
        """Return the time until the lease expires without a renewal. An unknown lease gets the full duration."""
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
