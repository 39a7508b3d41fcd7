"""Cuts of everything, at group 0's leader: all models as they were at one moment, while they are trained (R4
pinned-step).

All data groups stand still for a few round trips: their leaders finish the sums that they have, and take no further
contributions. Meanwhile group 0 pins every trained model at the highest version that one of its blocks has, in one
command, and the groups note the pins of models that have workers. Then each group says whether it stood still all the
time; if one did not, because its leader changed or the time was up, there was no such moment, and the cut has to be
taken again. The other pins are placed while training goes on: there may be a thousand, and nobody steps those models.
Invariants: what a client saw before it began a step that is in the cut is in the cut, too; nobody waits longer than the
groups' own bound, whoever dies. Must not know: how nodes are reached, what is done with the pins.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TypeVar

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId
from paramserver.model.spec import Mode
from paramserver.server.catalogue.backups.pins import PINS_MAX
from paramserver.server.catalogue.commands import PinModel, TakeCut
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.placement.observations import NodeClient, ObservedGroup
from paramserver.server.catalogue.reconciler import ShardReconciler
from paramserver.server.catalogue.state import AccessToken, ModelId, ModelRecord, PinStage, SessionId

T = TypeVar("T")

STILL_S = 4.0
"""How long a cut may take. Then training goes on without it."""
RETRY_AFTER_MS = 200


@dataclass(frozen=True, slots=True)
class CutRecord:
    """Group 0's state at that moment. `pinned`: the trained models that have values; their pins hold the versions."""

    models: Mapping[ModelId, ModelRecord]
    pinned: frozenset[ModelId]
    tokens: tuple[AccessToken, ...]


class Cuts:
    """For one term of group 0's leader. `commit`: in group 0."""

    def __init__(
        self,
        machine: CatalogueMachine,
        node_client: NodeClient,
        reconciler: ShardReconciler,
        commit: Callable[[TakeCut], Awaitable[object]],
    ) -> None:
        self._machine = machine
        self._node_client = node_client
        self._reconciler = reconciler
        self._commit = commit
        self._turn = asyncio.Lock()
        self._number = 0

    async def take(self, session: SessionId, only: ModelId | None = None) -> CutRecord:
        """The pins are that session's, and replace those of an earlier cut of its. `only`: cut this model alone. Raises
        `Refusal`; asked again, it takes another one."""
        async with self._turn:
            self._number += 1
            groups = _groups(self._models(only))
            _check_free(self._models(only), session)
            others = sum(one.pinned is not None and one.model != only for one in self._machine.models.values())
            if only is not None and others >= PINS_MAX:
                raise Refusal(Reason.CONFLICT, f"{PINS_MAX} models are being saved, the cluster's limit")
            # Before anything stands still: a group without a leader would only hold the others up.
            leaders = await _all(self._node_client.look(group) for group in groups)
            try:
                async with asyncio.timeout(STILL_S):
                    paused = await _all(self._node_client.pause(one, self._number) for one in leaders)
                    if _groups(self._models(only)) != groups:
                        raise _again("a model was created or deleted in the meantime")
                    cut = await self._pin(session, paused, only)
                    pinned = [cut.models[model] for model in sorted(cut.pinned) if model in cut.models]
                    await _all(self._placed(one) for one in pinned if _may_advance(one))
            except TimeoutError:
                raise _again(f"the groups could not all be paused within {STILL_S:g} s") from None
            finally:
                resuming = asyncio.ensure_future(self._resume(leaders))  # it goes on if the caller gives up
                await asyncio.wait([resuming])
            if failed := resuming.result():
                raise _again(str(failed[0]))
            for one in pinned:  # one at a time, because each command of the reconciler wakes all who wait
                await self._placed(one)
            return cut

    def _models(self, only: ModelId | None) -> Mapping[ModelId, ModelRecord]:
        return {model: one for model, one in self._machine.models.items() if only in (None, model)}

    async def _resume(self, leaders: Iterable[ObservedGroup]) -> list[BaseException]:
        """Of groups that did not stand still all the time: why."""
        calls = (self._node_client.resume(one, self._number) for one in leaders)
        return [one for one in await asyncio.gather(*calls, return_exceptions=True) if isinstance(one, BaseException)]

    async def _pin(
        self, session: SessionId, paused: Iterable[Mapping[ModelId, int]], only: ModelId | None
    ) -> CutRecord:
        """A block at the highest version has it from all ranks, so every rank had begun that step: the other blocks get
        there by themselves."""
        steps: dict[ModelId, int] = {}
        for versions in paused:
            for model, version in versions.items():
                steps[model] = max(version, steps.get(model, 0))
        trained = _trained(self._models(only))
        await self._commit(
            TakeCut(session, tuple(PinModel(one.model, one.generation, steps.get(one.model, 0)) for one in trained))
        )
        models, tokens = self._machine.models, tuple(self._machine.placement.tokens.values())
        return CutRecord(models, frozenset(one.model for one in trained), tokens)

    async def _placed(self, model: ModelRecord) -> None:
        """Wait until every group keeps the version that the model is pinned at. A group that has gone past it has the
        pin moved to a later one, which is of another moment."""
        pin, name = model.pin, model.spec.name

        def look(now: ModelRecord) -> bool | None:
            if pin is None or now.pinned is None or now.pinned.number != pin.number:
                raise _again(f"the pin of {name!r} expired before all groups had set it")
            if now.pinned.step != pin.step:
                raise _again(f"{name!r} advanced before its pin was set")
            return True if now.pinned.stage is PinStage.PLACED else None

        try:
            await self._reconciler.until(model.model, look)
        except Refusal as refusal:
            if refusal.reason is Reason.NOT_FOUND:
                raise _again(f"{name!r} was deleted meanwhile") from None
            raise


def _trained(models: Mapping[ModelId, ModelRecord]) -> list[ModelRecord]:
    return [one for one in models.values() if one.open and not one.loading and one.spec.mode is not Mode.PUBLISHED]


def _may_advance(model: ModelRecord) -> bool:
    """Whether its pin must be placed during the pause. The pin of an asynchronous model names no version, so a late
    one would go unnoticed (Y4 one-moment)."""
    return model.spec.mode.asynchronous or any(lease.held for lease in model.leases)


def _groups(models: Mapping[ModelId, ModelRecord]) -> tuple[GroupId, ...]:
    """All that hold blocks of trained models."""
    return tuple(sorted({group for model in _trained(models) for group in model.groups}))


def _check_free(models: Mapping[ModelId, ModelRecord], session: SessionId) -> None:
    for model in _trained(models):
        if model.pinned is not None and model.pinned.session != session:
            raise Refusal(
                Reason.CONFLICT,
                f"version {model.pinned.step} of model {model.spec.name!r} is being saved by another client",
            )


async def _all(calls: Iterable[Awaitable[T]]) -> list[T]:
    """Every result, once all calls have ended. Raises the first refusal."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    for one in results:
        if isinstance(one, BaseException):
            raise one
    return [one for one in results if not isinstance(one, BaseException)]


def _again(why: str) -> Refusal:
    return Refusal(
        Reason.NOT_READY, f"could not take a consistent snapshot of the cluster: {why}", retry_after_ms=RETRY_AFTER_MS
    )
