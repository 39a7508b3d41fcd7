"""A cut of a cluster: everything as it was at one moment, which the servers keep while it is read.

Owns what keeps it: one pin of each trained model, and holds of published versions. Invariants: a model's pin ends when
it was saved, all others when the cut is closed; what was asked for is of that moment, or the call fails with NotFound,
Gone or FailedPrecondition, and another cut has to be taken. Must not know: where it is written to.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from dataclasses import replace
from pathlib import Path
from types import TracebackType

from paramserver.admin.backup_folder import BackupError, Progress, StoredToken
from paramserver.model.spec import Mode
from paramserver.model.versions import needed_together
from paramserver.numerics.optimizers import Replace
from paramserver.worker.api.client import Client
from paramserver.worker.checkpoint.save import SMALLEST_LEASE_MS, Saved
from paramserver.worker.cluster.catalogue import Description, PinGrant, PublishedVersion, published_of, rates_of
from paramserver.worker.cluster.companions import owner_of
from paramserver.worker.errors import NotFound, ParameterServerError
from paramserver.worker.publish.subscriber import HOLD_S
from paramserver.worker.transport.retry import TIMEOUT_S_MAX

CUT_TIMEOUT_S = 60.0
"""Many times longer than one takes: where a leader goes meanwhile, it is taken again."""
RENEWALS_A_LEASE = 4
CLOSE_S = 5.0
"""How long releasing what was not saved may take; its lease ends anyway."""


class Cut:
    """`trained`: models with values; `without`: names of those that have none yet. `published`: names under which
    weights are published, with their versions. `tokens`: with the hashes that servers keep."""

    def __init__(self, client: Client) -> None:
        """Raises BackupError, and ParameterServerError: NotFound if a model was deleted since."""
        self._client = client
        self._catalogue = client._catalogue
        self._pins: dict[int, tuple[Description, PinGrant]] = {}
        self._owners: set[int] = set()
        """The models that have companions."""
        calls = client._calls
        answer = calls.result(
            calls.start(self._catalogue.cut(), CUT_TIMEOUT_S, "a cut of the cluster", lambda: self._catalogue.problem)
        )
        if not answer.lease_ms:
            raise BackupError("the servers run a version that cannot take a consistent backup", "upgrade them first")
        self._lease_ms = answer.lease_ms
        self.lock_token: int = answer.lock_token
        self._held = {_held(published_of(one.model)[-1]) for one in answer.models if one.model.published}
        self.tokens = tuple(
            StoredToken(one.token, one.digest.hex(), one.role, one.models, one.ends_s) for one in answer.tokens
        )
        self.trained: list[Description] = []
        self.published: list[Description] = []
        self.without: list[str] = []
        self._keeping = calls.start(self._keep(), TIMEOUT_S_MAX, "the cut")
        try:
            for one in answer.models:
                now = calls.result(calls.start(self._catalogue.describe(model=one.model.model), None, "a model"))
                model = replace(now, rates=rates_of(one.model), published=published_of(one.model))
                if model.spec.mode is Mode.PUBLISHED:
                    self.published.append(model)
                elif (owner := owner_of(model)) is not None:  # a companion is saved with its owner
                    self._release(model, one.pin)
                    self._owners.add(owner)
                elif one.pin:
                    self.trained.append(model)
                    self._pins[model.model] = model, PinGrant(one.pin, one.step, answer.lease_ms)
                else:
                    self.without.append(model.spec.name)
        except BaseException:
            self.close()
            raise
        heads = {one.spec.name: one.published[-1].version for one in self.published}
        for model in self.published:
            needed = needed_together(heads, model.spec.name)
            self._held |= {_held(one) for one in model.published if one.version in needed}

    def step(self, model: Description) -> int:
        return self._pins[model.model][1].step

    def save(self, model: Description, path: Path, timeout_s: float, progress: Progress) -> Saved:
        """As `Client.save`, of the version at that moment."""
        # The save renews this pin, and releases it before it writes the file: the others must not depend on it then.
        _, pin = self._pins.pop(model.model)
        if model.model in self._owners or isinstance(model.spec.optimizer, Replace):
            self._release(model, pin.pin)  # its shared state may have been at another step at that moment
            return self._client.save(model.spec.name, path, timeout=timeout_s, progress=progress)
        return self._client._calls.result(self._client._start_save_pinned(model, pin, path, timeout_s, progress))

    def _release(self, model: Description, pin: int) -> None:
        if pin:
            calls = self._client._calls
            calls.result(calls.start(self._catalogue.release_pin(model, pin), None, "releasing a pin"))

    def holds(self, version: PublishedVersion) -> bool:
        """Whether the servers keep it until it was read: the newest of each name, and what that is made of."""
        return _held(version) in self._held

    def release(self, version: PublishedVersion) -> None:
        """It was read, and need not be kept any more."""
        self._held.discard(_held(version))

    async def _keep(self) -> None:
        next_s = 0.0
        while True:
            if time.monotonic() >= next_s and (pinned := next(iter(tuple(self._pins.values())), None)):
                with contextlib.suppress(ParameterServerError):  # who reads it is told
                    await self._catalogue.renew(pinned[0], pin=pinned[1].pin)  # and with it all others
                next_s = time.monotonic() + max(self._lease_ms, SMALLEST_LEASE_MS) / RENEWALS_A_LEASE / 1000
            await asyncio.gather(*map(self._catalogue.hold, tuple(self._held)), return_exceptions=True)
            await asyncio.sleep(HOLD_S)

    def close(self) -> None:
        calls = self._client._calls
        self._keeping._job.end()

        async def release() -> None:
            for model, pin in tuple(self._pins.values()):
                with contextlib.suppress(NotFound):
                    await self._catalogue.release_pin(model, pin.pin)

        with contextlib.suppress(ParameterServerError):
            calls.result(calls.start(release(), CLOSE_S, "releasing the cut"))

    def __enter__(self) -> Cut:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()


def _held(version: PublishedVersion) -> int:
    """The model that stands for it: as long as it is held, so is what the version rests on."""
    return version.weights or version.delta
