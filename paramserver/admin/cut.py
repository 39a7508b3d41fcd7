"""Takes a cut of a cluster: a consistent view of all models at one moment, for a backup to read.

While training continues, the servers keep the model versions that were current at that moment. There are two kinds of
model. A *trained* model is one that workers update, and a *pin* makes the servers keep one of its versions. A
*published* model is a series of weights published for readers, and a *hold* makes the servers keep one of its versions.
Pins and holds expire, so `Cut` renews them in the background. A model's pin is released when the model has been saved,
and the remaining pins are released when the cut is closed.

A read either returns the state at the moment of the cut, or raises `NotFound`, `Gone` or `FailedPrecondition`. After
such an error, the caller must take another cut.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path
from types import TracebackType

from paramserver.admin.backup_folder import Progress, StoredToken
from paramserver.errors import NotFound, ParameterServerError
from paramserver.model.spec import Mode
from paramserver.model.versions import needed_together
from paramserver.numerics.optimizers import Replace
from paramserver.wire.messages import read
from paramserver.worker.api.client.client import Client
from paramserver.worker.checkpoint.save import SMALLEST_LEASE_MS, Saved
from paramserver.worker.cluster.catalogue import Description, PinGrant, PublishedVersion, published_of, rates_of
from paramserver.worker.cluster.companions import owner_of
from paramserver.worker.publish.connection import HOLD_S
from paramserver.worker.transport.retry import TIMEOUT_S_MAX

CUT_TIMEOUT_S = 60.0
"""The timeout for taking a cut. It is generous, because the cut is retried if a leader fails in the meantime."""
RENEWALS_A_LEASE = 4
CLOSE_S = 5.0
"""The timeout for releasing the remaining pins. A pin that is not released in time expires with its lease."""


class Cut:
    """A cut that the servers keep until it is closed.

    `trained` lists the trained models whose weights have been initialized. `without` names the uninitialized ones.
    `published` lists the published models with their versions. `tokens` lists the access tokens with the hashes of
    their secrets.
    """

    def __init__(self, client: Client) -> None:
        """Take the cut. Raises `BackupError` or `ParameterServerError`, such as `NotFound` if a model is deleted."""
        self._client = client
        self._catalogue = client._catalogue
        self._pins: dict[int, tuple[Description, PinGrant]] = {}
        self._owners: set[int] = set()
        """The ids of the models that have a companion.

        A companion is an auxiliary model that stores the shared state of another model, its owner.
        """
        calls = client._calls
        answer = calls.result(
            calls.start(self._catalogue.cut(), CUT_TIMEOUT_S, "a cut of the cluster", lambda: self._catalogue.problem)
        )
        self._lease_ms = answer.lease_ms
        self.lock_token: int = answer.lock_token
        self._held = {_held(published_of(one.model)[-1]) for one in answer.models if one.model.published}
        self.tokens = tuple(read(StoredToken, one, digest=one.digest.hex()) for one in answer.tokens)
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
                elif (owner := owner_of(model)) is not None:  # A companion is saved with its owner.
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
        self._steps = {model: pin.step for model, (_, pin) in self._pins.items()}
        self.trained.sort(key=self._has_shared_state)  # `save` needs these models to come last.
        heads = {one.spec.name: one.published[-1].version for one in self.published}
        for model in self.published:
            needed = needed_together(heads, model.spec.name)
            self._held |= {_held(one) for one in model.published if one.version in needed}

    def step(self, model: Description) -> int:
        return self._steps[model.model]

    def _has_shared_state(self, model: Description) -> bool:
        return model.model in self._owners or isinstance(model.spec.optimizer, Replace)

    def save(self, model: Description, path: Path, timeout_s: float, progress: Progress) -> Saved:
        """Save the model's pinned version, like `Client.save`. Save the models in the order of `trained`."""
        if self._has_shared_state(model):
            # Take new pins, because the cut may have pinned the model and its shared state at different steps. The
            # servers grant them only while few models are pinned, so release the cut's remaining pins first.
            while self._pins:
                other, held = self._pins.popitem()[1]
                self._release(other, held.pin)
            return self._client.save(model.spec.name, path, timeout=timeout_s, progress=progress)
        # Renewing any pin also renews all other pins of the client's session, so `_keep` picks just one pin from
        # `_pins` to renew. The save releases this model's pin before it writes the file. Remove the pin from `_pins`
        # first, so that `_keep` does not pick a pin that has been released.
        _, pin = self._pins.pop(model.model)
        return self._client._calls.result(self._client._start_save_pinned(model, pin, path, timeout_s, progress))

    def _release(self, model: Description, pin: int) -> None:
        if pin:
            calls = self._client._calls
            calls.result(calls.start(self._catalogue.release_pin(model, pin), None, "releasing a pin"))

    def holds(self, version: PublishedVersion) -> bool:
        """Return whether the cut holds this published version.

        The cut holds the newest version of each published model. If that version was published in several parts, the
        cut also holds each part.
        """
        return _held(version) in self._held

    def release(self, version: PublishedVersion) -> None:
        """Stop keeping a version that has been read."""
        self._held.discard(_held(version))

    async def _keep(self) -> None:
        loop, next_s = asyncio.get_running_loop(), 0.0
        while True:
            if loop.time() >= next_s and (pinned := next(iter(tuple(self._pins.values())), None)):
                with contextlib.suppress(ParameterServerError):  # A lost pin is reported when the model is read.
                    await self._catalogue.renew(pinned[0], pin=pinned[1].pin)  # This renews all pins of the session.
                next_s = loop.time() + max(self._lease_ms, SMALLEST_LEASE_MS) / RENEWALS_A_LEASE / 1000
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
    """Return the id to hold for this version.

    A version is stored either as full weights or as a delta from an earlier version. Holding a delta also keeps the
    versions that it is based on.
    """
    return version.weights or version.delta
