"""Keeps published weights from being dropped while a reader pulls them or a backup saves them.

Such a request is a *hold*. Holds exist only in the memory of the metadata group's leader, which lists them in each
command that publishes a version. Readers request their holds repeatedly, so a new leader learns of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from paramserver.model.versions import needed_together
from paramserver.server.catalogue.state import ModelId, ModelRecord

HOLD_MS = 2000
"""A reader reports which published version it is pulling. The version is kept for this long after the last such report.
"""
HELD_MAX = 4
"""The maximum number of extra versions of a model that are kept because readers are pulling them."""


class Holds:
    """The holds that this node knows."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._until_ms: dict[ModelId, int] = {}
        """The time at which each hold ends, by the id of the held weights."""
        self._for_backup: set[ModelId] = set()
        """The published weights that the most recent backup needs. Only `HELD_MAX` holds per model take effect, and the
        holds on these weights come first.
        """
        self.cutting = asyncio.Lock()
        """Blocks publishing while a backup records which published weights it needs."""

    def hold(self, weights: ModelId) -> None:
        """Start or renew a reader's hold."""
        self._until_ms[weights] = max(self._until_ms.get(weights, 0), self._now_ms() + HOLD_MS)

    def hold_for_backup(self, models: Iterable[ModelRecord], duration_ms: int) -> None:
        """Hold the published versions that a backup of `models` needs."""
        published = [model for model in models if model.published]
        heads = {model.spec.name: model.published[-1].version for model in published}
        self._for_backup = set()
        for model in published:
            needed = needed_together(heads, model.spec.name)
            self._for_backup |= {one.weights or one.delta for one in model.published if one.version in needed}
        self._until_ms.update(dict.fromkeys(self._for_backup, self._now_ms() + duration_ms))

    def held(self, model: ModelRecord) -> bytes:
        """Return the value for `PublishVersion.held`, which lists the weights that must not be dropped yet.

        Weights that a backup needs come first, followed by the oldest weights that readers are pulling.
        """
        self._until_ms = {one: until for one, until in self._until_ms.items() if until > self._now_ms()}
        candidates = [one for version in model.published for one in (version.weights, version.delta)]
        held = sorted((one for one in candidates if one in self._until_ms), key=lambda one: one not in self._for_backup)
        return b"".join(one.to_bytes(8, "little") for one in held[:HELD_MAX])
