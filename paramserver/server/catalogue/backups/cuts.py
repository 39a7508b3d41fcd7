"""Takes a cut: a consistent view of all models at one moment, while training continues (R4 pinned-step).

A *pin* makes the data groups (the Raft groups that store the weights) keep one version of a model until that version is
saved. A cut pins every model that has its initial values, except models in published mode, which only distribute
weights to readers. The code calls the models to pin *trained*, even if no worker is training them at the moment.

The leader of the metadata group (group 0) takes a cut in four steps, which last a few round trips:

1. It pauses the data groups. Their leaders finish the gradient sums in progress and accept no gradients or edits.
2. It commits one command that pins each model at the highest version of any of its blocks.
3. It waits until the data groups have the pins of all models that workers may be training right now.
4. It resumes the groups, and each group reports whether it stayed paused throughout.

If a group resumed early because its leader changed or its pause timed out, the cut fails and the client retries. There
may be a thousand idle models, so the leader waits for their pins only after the pause.

The cut respects causality. Suppose that a client reads version 5 of model A and then updates model B. A cut that
contains this update also contains version 5 of A, or a later one.

Each group has its own timeout for the pause, so the pause ends even if group 0's leader fails.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping

from paramserver.common.conditions import Condition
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

STILL_S = 4.0
"""The time limit for the pause. After it, the cut fails and training resumes."""
RETRY_AFTER_MS = 200


@dataclass(frozen=True, slots=True)
class CutRecord:
    """Group 0's state at the moment of a cut. `pinned` lists the models that the cut has pinned."""

    models: Mapping[ModelId, ModelRecord]
    pinned: frozenset[ModelId]
    tokens: tuple[AccessToken, ...]


class Cuts:
    """Takes cuts during one term of group 0's leader. `commit` commits a command in group 0."""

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
        """Take a cut of all models, or of the model `only`.

        The pins belong to `session`, and replace the pins of its previous cut. Raises `Refusal`. A retry takes a new
        cut.
        """
        async with self._turn:
            self._number += 1
            groups = _groups(self._models(only))
            _check_free(self._models(only), session)
            others = sum(one.pinned is not None and one.model != only for one in self._machine.models.values())
            if only is not None and others >= PINS_MAX:
                raise Refusal(
                    Reason.CONFLICT,
                    f"{PINS_MAX} models are being saved, the cluster's limit",
                    condition=Condition.TOO_MANY_PINS,
                )
            # Find all leaders before pausing, so that a group without a leader does not stall the others.
            leaders = await _all(self._node_client.observe_group(group) for group in groups)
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
                resuming = asyncio.ensure_future(self._resume(leaders))  # This runs even if the caller is cancelled.
                await asyncio.wait([resuming])
            if failed := resuming.result():
                raise _again(str(failed[0]))
            # The pause is over, so now wait for the pins of the idle models. Wait for one model at a time, because each
            # command that the reconciler completes wakes every waiting task.
            for one in pinned:
                await self._placed(one)
            return cut

    def _models(self, only: ModelId | None) -> Mapping[ModelId, ModelRecord]:
        return {model: one for model, one in self._machine.models.items() if only in (None, model)}

    async def _resume(self, leaders: Iterable[ObservedGroup]) -> list[BaseException]:
        """Resume the groups, and return the errors of those that did not stay paused throughout."""
        calls = (self._node_client.resume(one, self._number) for one in leaders)
        return [one for one in await asyncio.gather(*calls, return_exceptions=True) if isinstance(one, BaseException)]

    async def _pin(
        self, session: SessionId, paused: Iterable[Mapping[ModelId, int]], only: ModelId | None
    ) -> CutRecord:
        """Pin each model at the highest version of any of its blocks.

        If one block is at version 8 and the rest are at 7, then every rank has already started pushing step 7. The
        other blocks will therefore reach version 8 too.
        """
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
        """Wait until every group has the model's pin.

        If a group has already passed the pinned version, the pin moves to a later version. That version does not belong
        to the cut, so this raises `Refusal`.
        """
        pin, name = model.pin, model.spec.name

        def check_pin(now: ModelRecord) -> bool | None:
            if pin is None or now.pinned is None or now.pinned.number != pin.number:
                raise _again(f"the pin of {name!r} expired before all groups had set it")
            if now.pinned.step != pin.step:
                raise _again(f"{name!r} advanced before its pin was set")
            return True if now.pinned.stage is PinStage.PLACED else None

        try:
            await self._reconciler.until(model.model, check_pin)
        except Refusal as refusal:
            if refusal.reason is Reason.NOT_FOUND:
                raise _again(f"{name!r} was deleted meanwhile") from None
            raise


def _trained(models: Mapping[ModelId, ModelRecord]) -> list[ModelRecord]:
    return [one for one in models.values() if one.open and not one.loading and one.spec.mode is not Mode.PUBLISHED]


def _may_advance(model: ModelRecord) -> bool:
    """Return whether the model may be training, in which case its pin must be placed during the pause.

    A synchronous model may be training if a worker holds one of its ranks. An asynchronous model is always treated as
    training. Its pin names no version, so if the pin were placed after the pause, `_placed` would not notice that the
    model had changed (Y4 one-moment). The same holds for a model with tables, whose rows any client may edit.
    """
    return model.spec.mode.asynchronous or bool(model.spec.tables) or any(lease.held for lease in model.leases)


def _groups(models: Mapping[ModelId, ModelRecord]) -> tuple[GroupId, ...]:
    """Return the groups that hold blocks of trained models."""
    return tuple(sorted({group for model in _trained(models) for group in model.groups}))


def _check_free(models: Mapping[ModelId, ModelRecord], session: SessionId) -> None:
    for model in _trained(models):
        if model.pinned is not None and model.pinned.session != session:
            raise Refusal(
                Reason.CONFLICT,
                f"version {model.pinned.step} of model {model.spec.name!r} is being saved by another client",
                condition=Condition.PINNED,
            )


async def _all[T](calls: Iterable[Awaitable[T]]) -> list[T]:
    """Wait for all calls to finish, and then return their results or raise the first error."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    for one in results:
        if isinstance(one, BaseException):
            raise one
    return [one for one in results if not isinstance(one, BaseException)]


def _again(why: str) -> Refusal:
    return Refusal(
        Reason.NOT_READY, f"could not take a consistent snapshot of the cluster: {why}", retry_after_ms=RETRY_AFTER_MS
    )
