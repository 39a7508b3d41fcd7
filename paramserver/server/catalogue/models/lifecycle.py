"""Handles requests to create, load, initialize, open, publish and delete models, on the metadata group's leader.

A request to create, open or delete a model returns only after all data groups of the model have applied the change (M2
created-everywhere). A model is opened for training when it has all its initial values. Opening cannot be undone, so the
leader commits it only after every group has confirmed that its values are complete.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Protocol

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal, refuse_problems
from paramserver.common.listing import listed
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId
from paramserver.model.plan import scales_groups
from paramserver.model.replacement import Replacement
from paramserver.model.spec import Mode, ModelSpec
from paramserver.model.table_limits import dropping_of, grown, limits_of, with_limits_of
from paramserver.model.versions import whole_name
from paramserver.server.catalogue.commands import (
    ClaimInitialization,
    Command,
    CreateModel,
    DeleteModel,
    LoadModel,
    ModelOpened,
    PublishVersion,
    RollBack,
)
from paramserver.server.catalogue.interface import ClientRequests
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.models import replacing
from paramserver.server.catalogue.models.admission import MemoryAdmission
from paramserver.server.catalogue.models.mismatch import mismatch
from paramserver.server.catalogue.models.sharding import ShardingRule
from paramserver.server.catalogue.models.table import load_problems
from paramserver.server.catalogue.models.table_shifts import even_shifts, with_shifts
from paramserver.server.catalogue.placement.observations import Survey
from paramserver.server.catalogue.publishing.holds import Holds
from paramserver.server.catalogue.ranks.leases import LeaseKey
from paramserver.server.catalogue.reconciler import Confirmed, ShardReconciler
from paramserver.server.catalogue.sessions import CommandResult, NotApplied, SessionProof
from paramserver.server.catalogue.state import ModelId, ModelRecord, SessionId
from paramserver.server.features import ALL_PLANS, FULL_TABLES, GUARDED_LOADS, needed, require
from paramserver.server.shard.machine.commands import CheckpointOrigin, HoldShard, OpenShard, ReviseTables

LOADING_RETRY_MS = 200
"""A client cannot create a model while a checkpoint is being loaded under the same name. It is told to retry after this
delay.
"""


@dataclass(frozen=True, slots=True)
class InitializationClaim:
    """The result of claiming the right to send initial values.

    If the claim is not `granted`, either the model is already `open`, or `holder` has the lease for another
    `lease_ends_ms`.
    """

    granted: bool
    epoch: int = 0
    open: bool = False
    holder: str = ""
    lease_ends_ms: int = 0


def _not_replaced(obstacle: str, model: ModelRecord) -> Refusal:
    hint = "load it under another name, or pass --replace (replace=True)"
    if any(lease.held for lease in model.leases):
        hint += " once the workers have stopped and their leases have expired; add --force (force=True) not to wait"
    return Refusal(Reason.CONFLICT, obstacle, field="replace", hint=hint)


class LifecycleHost(ClientRequests, Protocol):
    """The methods that `Lifecycle` calls on the leader."""

    async def commit(self, command: Command) -> CommandResult: ...

    async def survey(self) -> Survey: ...

    def now_ms(self) -> int: ...

    def holder(self, session: SessionId) -> str: ...

    def lease_ends_in_ms(self, key: LeaseKey) -> int: ...


class Lifecycle:
    """The request handlers. All methods may raise `Refusal`."""

    def __init__(self, leader: LifecycleHost, machine: CatalogueMachine, holds: Holds) -> None:
        self._leader = leader
        self._machine = machine
        self._holds = holds
        self._memory = MemoryAdmission(machine, leader.survey, leader.now_ms)

    async def create_model(self, caller: SessionProof, spec: ModelSpec) -> ModelRecord:
        """Create or find the model, and return it once all its groups have it (M2 created-everywhere)."""
        reconciler = self._leader.require_leadership().reconciler
        refuse_problems(spec.validate())
        spec = replace(spec, name=self._machine.known_as(spec.name))
        self._refuse_unexpected_drops(spec, loads=False)
        spec = await self._grow_existing(caller, spec)
        existing = self._machine.named(spec.name)
        if existing is not None and existing.spec != spec:
            raise mismatch(existing.spec, spec)
        if existing is None and self._machine.being_loaded(spec.name) is not None:
            raise Refusal(
                Reason.NOT_READY,
                f"model {spec.name!r} is being loaded from a checkpoint",
                condition=Condition.LOADING,
                retry_after_ms=LOADING_RETRY_MS,
            )
        rule, groups = self._rule(spec), tuple[GroupId, ...]()
        if existing is None:
            self._check_all_nodes_know(spec)
            spec, groups = await self._place(spec, rule)
        else:
            spec = replace(spec, history=existing.spec.history, card=existing.spec.card)
        answer = await self._commit_spec(caller, CreateModel(spec, rule, groups))
        return await self._complete(reconciler, answer.value)

    async def load_model(
        self,
        caller: SessionProof,
        spec: ModelSpec,
        loaded: CheckpointOrigin,
        *,
        changes: bool = False,
        parts: int = 0,
        replacement: Replacement = Replacement.UNSTATED,
    ) -> ModelRecord:
        """Create the first or next generation of the named model, and return it once all its groups have it.

        The caller gets the initialization lease. The new generation takes over the name when it is opened. If
        `replacement` would not allow that, the load is rejected before it sends anything.

        The checkpoint of an asynchronous model counts the pushes of each part of its tables. If the counts differ, the
        rows must be loaded into the same parts as before, and `parts` is their number. It is 0 if any division will do.
        """
        reconciler = self._leader.require_leadership().reconciler
        refuse_problems(spec.validate())
        if problems := load_problems(loaded):
            raise Refusal(Reason.INVALID, problems)
        spec = replace(spec, name=self._machine.known_as(spec.name))
        self._check_all_nodes_know(spec)
        if loaded.rates and scales_groups(spec):
            require(ALL_PLANS, self._leader.lacking, f"the changed learning rate of model {spec.name!r}")
        saved_shifts = [table.shift for table in spec.tables]
        changes_form = False
        if not changes:
            spec, changes_form = await self._replacing(caller, spec, replacement)
        rule = self._rule(spec)
        spec, copy_of = with_shifts(spec, saved_shifts), self._with_same_tables(spec) if changes else 0
        spec, groups = await self._place(spec, rule, parts=parts, copy_of=copy_of)
        try:
            answer = await self._commit_spec(caller, LoadModel(spec, loaded, rule, changes or changes_form, groups))
        except NotApplied as refused:
            if refused.answer.reason != Reason.CONFLICT or not refused.answer.value:
                raise
            raise self._loaded_by_another(spec.name, refused.answer) from None
        # The caller cannot renew its initialization lease before it gets the response. A retry of this request shows
        # that the caller is alive, so it counts as a renewal.
        lease = LeaseKey(answer.value, 0, 1, initialization=True)
        self._leader.renewed(lease)
        model = await self._complete(reconciler, answer.value)
        # Renew again, because waiting for a slow data group may have used up most of the lease.
        self._leader.renewed(lease)
        return model

    async def _replacing(
        self, caller: SessionProof, saved: ModelSpec, replacement: Replacement
    ) -> tuple[ModelSpec, bool]:
        """Check a load against the model that has its name, and return the spec to load. Raises `Refusal`.

        The second result is whether the two differ only in their stored form, which the load then changes.
        """
        before, asked = self._machine.named(saved.name), saved
        if before is not None and (alike := saved.in_form_of(before.spec)) != saved:
            asked = replace(alike, block_bytes=before.spec.block_bytes)  # The default depends on the form.
        # Another spec is reported as such. The upload of a published version replaces nothing.
        matches = before is not None and with_limits_of(before.spec, asked) == before.spec
        if before is not None and matches and saved.mode is not Mode.PUBLISHED:
            await self._check_replaceable(caller, before, replacement)
        self._refuse_unexpected_drops(asked, loads=True)
        spec = replace(await self._grow_existing(caller, asked), history=saved.history, card=saved.card)
        return replace(spec, param_groups=saved.param_groups, block_bytes=saved.block_bytes), matches and asked != saved

    async def delete_model(
        self,
        caller: SessionProof,
        model: ModelId,
        generation: int,
        *,
        force: bool,
        loading: bool = False,
        unpublished: bool = False,
    ) -> None:
        """Delete a model, and return when every data group has dropped it.

        With `loading`, delete it only if this caller is still loading it. With `unpublished`, delete it only if it has
        neither a published version nor a publisher.
        """
        reconciler = self._leader.require_leadership().reconciler
        # With `unpublished`, no version may be published between this check and the deletion. A publisher must first
        # claim a lease. If that lease is already granted, this check sees it. If the claim is in the log but not
        # applied yet, the state machine rejects the deletion. No other claim can come first, because there is no
        # `await` between this check and the proposal.
        found = self._machine.models.get(model) if unpublished else None
        if found is not None and (found.published or found.leases[0].held):
            raise Refusal(Reason.CONFLICT, f"{found.spec.name!r} has a version or a publisher")
        try:
            await self._leader.commit_for(caller, DeleteModel(model, generation, force, loading))
        except NotApplied as refused:
            if refused.answer.reason != Reason.CONFLICT:
                raise
            found = self._machine.models.get(model)
            several = found is not None and sum(lease.held for lease in found.leases) > 1
            raise Refusal(
                Reason.CONFLICT,
                f"{refused.answer.message}, {'the first ' * several}by {self._leader.holder(refused.answer.holder)}",
                condition=refused.condition,
                field="force",
                hint="stop its workers or wait for their leases to expire, or pass --force (force=True)",
            ) from None
        await reconciler.until_gone(model)

    def _refuse_unexpected_drops(self, spec: ModelSpec, *, loads: bool) -> None:
        """Raise `Refusal` if a table would drop new keys although the caller has not chosen that.

        A script must declare each table that drops keys. A checkpoint must not make an existing table drop them.
        """
        found = self._machine.named(spec.name) if spec.tables else None
        if found is not None and with_limits_of(found.spec, spec) == found.spec:
            present, asked = set(dropping_of(found.spec)), set(dropping_of(spec))
            if asked - present if loads else present - asked:
                raise mismatch(found.spec, spec)

    async def _grow_existing(self, caller: SessionProof, spec: ModelSpec) -> ModelSpec:
        """Increase the row limits of an existing model, if it is open and differs from `spec` only in those limits.

        Returns that model's updated spec, or `spec` if there is no such model. Limits are never lowered. A table also
        adopts `when_full="drop"`.
        """
        found = self._machine.named(spec.name) if spec.tables else None
        if found is None or not found.open or with_limits_of(found.spec, spec) != found.spec:
            return spec
        wanted = grown(found.spec, limits_of(spec), dropping_of(spec))
        if wanted != found.spec and not self._leader.answered(caller):
            if dropping := dropping_of(wanted):
                require(FULL_TABLES, self._leader.lacking, 'when_full="drop"')
            if (max_rows := limits_of(wanted)) != limits_of(found.spec):
                await self._memory.check(wanted, found.shards, grows=True)
            await self._leader.commit(
                ReviseTables(model=found.model, generation=found.generation, max_rows=max_rows, dropping=dropping)
            )

            def is_revised(group: Confirmed) -> bool:
                now = self._leader.describe(model=found.model).spec
                return (group.max_rows, group.dropping) == (limits_of(now), dropping_of(now))

            await self._leader.require_leadership().reconciler.everywhere(found.model, is_revised)
        return self._leader.describe(model=found.model).spec

    def _with_same_tables(self, spec: ModelSpec) -> ModelId:
        """Return the model of this name if its tables differ from those of `spec` at most in their shifts, or 0."""
        found = self._machine.named(spec.name)
        if found is None or len(found.spec.tables) != len(spec.tables):
            return 0
        shifts = [table.shift for table in found.spec.tables]
        return found.model if with_shifts(spec, shifts).tables == found.spec.tables else 0

    async def _place(
        self, spec: ModelSpec, rule: ShardingRule, *, parts: int = 0, copy_of: ModelId = 0
    ) -> tuple[ModelSpec, tuple[GroupId, ...]]:
        """Return the spec with its tables' shifts, and the groups for the command. `parts` keeps the spec's shifts."""
        if not spec.tables:
            await self._memory.check(spec, self._machine.shards_for(spec, rule))
            return spec, ()

        def shifted(count: int) -> ModelSpec:
            if count == parts:
                return spec
            return with_shifts(spec, even_shifts(spec, count))

        return await self._memory.place_tables(spec, rule, parts, shifted, copy_of=copy_of)

    def _rule(self, spec: ModelSpec) -> ShardingRule:
        """Choose between striped shards, which assign blocks to groups round-robin, and contiguous shards.

        Stripes are faster only if workers send gradients while the backward pass is still running. They do not affect
        results.
        """
        in_steps = spec.mode not in (Mode.ROUNDS, Mode.PUBLISHED)
        return ShardingRule.STRIPES if in_steps else ShardingRule.BY_BYTES

    def _check_all_nodes_know(self, spec: ModelSpec) -> None:
        """Raise `Refusal` if some node may lack a feature that the model needs.

        This can happen during a rolling upgrade. If the command were committed, an older server would fail to decode
        it, and that server's state would diverge.
        """
        for name in needed(spec):
            require(name, self._leader.lacking, f"model {spec.name!r}")

    async def _commit_spec(self, caller: SessionProof, command: CreateModel | LoadModel) -> CommandResult:
        try:
            return await self._leader.commit_for(caller, command)
        except NotApplied as refused:
            there = self._machine.models.get(refused.answer.value)
            if refused.answer.reason != Reason.SPEC_MISMATCH or there is None:
                raise
            raise mismatch(there.spec, command.spec) from None

    async def _complete(self, reconciler: ShardReconciler, model: ModelId) -> ModelRecord:
        """Wait until all groups have the model, and return it (M2 created-everywhere)."""
        found = self._machine.models.get(model)
        if found is None or not found.complete:
            version = found is not None and found.holds_version
            await reconciler.everywhere(model, lambda group: group.created if version else group.view >= 1)
        return self._leader.describe(model=model)

    def _loaded_by_another(self, name: str, answer: CommandResult) -> Refusal:
        key = LeaseKey(answer.value, 0, 1, initialization=True)
        ends_ms = self._leader.lease_ends_in_ms(key)
        holder = self._leader.holder(answer.holder)
        return Refusal(
            Reason.CONFLICT,
            f"model {name!r} is being loaded by {holder}; if that client has died, its lease ends in {ends_ms} ms",
            condition=Condition.LOADING,
            holder=holder,
            lease_ends_ms=ends_ms,
            hint="wait for the load to finish or its lease to end, then load again",
        )

    async def claim_initialization(self, caller: SessionProof, model: ModelId, generation: int) -> InitializationClaim:
        self._leader.require_leadership()
        try:
            answer = await self._leader.commit_for(caller, ClaimInitialization(model, generation))
        except NotApplied as refused:
            if refused.answer.reason == Reason.ALREADY_OPEN:
                return InitializationClaim(granted=False, open=True)
            if refused.answer.reason != Reason.RANK_TAKEN:
                raise
            lease = self._leader.describe(model=model).initialization
            key = LeaseKey(model, 0, lease.epoch, initialization=True)
            return InitializationClaim(
                granted=False,
                holder=self._leader.holder(refused.answer.holder),
                lease_ends_ms=self._leader.lease_ends_in_ms(key),
            )
        self._leader.renewed(LeaseKey(model, 0, answer.value, initialization=True))
        return InitializationClaim(granted=True, epoch=answer.value)

    async def open_model(
        self,
        caller: SessionProof,
        model: ModelId,
        generation: int,
        epoch: int,
        replaces: ModelId = 0,
        view: int = 0,
        replacement: Replacement = Replacement.UNSTATED,
    ) -> ModelRecord:
        """Open a model that was initialized under lease `epoch`, and return once every data group has opened it.

        The copy of a change names the model that it `replaces`. Any other load replaces only what `replacement` allows.
        """
        reconciler = self._leader.require_leadership().reconciler
        found = self._leader.describe(model=model)
        if not found.open:
            self._check_initialization_lease(found, caller, epoch)
            await self._refuse_incomplete(reconciler, found, epoch)
        command = ModelOpened(model, generation, epoch, replaces, view)
        # No other model can get the name while this one is being loaded.
        before = self._machine.named(found.spec.name) if found.loading and not replaces else None
        if before is not None and before.model != model:
            allowed = await self._check_replaceable(caller, before, replacement)
            if not self._leader.lacking(GUARDED_LOADS):
                command = replace(command, replacement=allowed)
        try:
            await self._leader.commit_for(caller, command)
        except NotApplied as refused:
            if before is None or (refused.answer.reason, refused.answer.value) != (Reason.CONFLICT, before.model):
                raise
            raise _not_replaced(refused.answer.message, self._machine.models.get(before.model, before)) from None
        await reconciler.everywhere(model, lambda group: group.opened)
        return self._leader.describe(model=model)

    async def _check_replaceable(self, caller: SessionProof, model: ModelRecord, asked: Replacement) -> Replacement:
        """Raise `Refusal` unless the caller's load may replace the model. Return what the state machine must check."""
        if asked is Replacement.UNSTATED:
            asked = Replacement.OWN if replacing.holds_rank(model, caller.session) else Replacement.UNUSED
        if self._leader.answered(caller):
            return asked
        if obstacle := replacing.obstacle(model, asked, caller.session):
            raise _not_replaced(obstacle, model)
        if asked is Replacement.OWN:
            question = HoldShard(model=model.model, generation=model.generation, number=0, step=0, check_only=True)
            replies = await self._leader.require_leadership().reconciler.ask_all(model, question)
            if min(reply.lowest_version for reply in replies.values()) > replacing.first_step(model):
                raise _not_replaced(replacing.has_training(model), model)
        return asked

    async def publish(self, caller: SessionProof, command: PublishVersion) -> ModelRecord:
        """Make the uploaded weights or delta the newest version of a published model, and return that model.

        The data groups can serve the version before any reader learns of it (P1 whole-versions).
        """
        reconciler = self._leader.require_leadership().reconciler
        if not self._leader.answered(caller):
            sent = (
                (command.weights, command.weights_epoch),
                (command.delta, command.delta_epoch),
                (command.later_whole, command.later_epoch),
            )
            models = [(self._leader.describe(model=model), epoch) for model, epoch in sent if model]
            for found, epoch in models:
                self._check_initialization_lease(found, caller, epoch)
            await asyncio.gather(*(self._refuse_incomplete(reconciler, *one, opens=True) for one in models))
        async with self._holds.cutting:
            # A backup holds this lock while it records which published weights it needs, so wait for it. No other task
            # runs between here and the proposal.
            pass
        record = self._leader.describe(model=command.model)
        name = record.spec.name
        told = replace(command, held=self._holds.held(record), of_whole=whole_name(name) != name)
        await self._leader.commit_for(caller, told)
        return self._leader.describe(model=command.model)

    async def roll_back(self, caller: SessionProof, command: RollBack) -> ModelRecord:
        self._leader.require_leadership()
        await self._leader.commit_for(caller, replace(command, together=True))
        return self._leader.describe(model=command.model)

    @staticmethod
    def _check_initialization_lease(model: ModelRecord, caller: SessionProof, epoch: int) -> None:
        """Raise `Refusal` if the caller does not hold the initialization lease in `epoch`.

        The state machine checks this too, but this method gives a clearer error: it distinguishes a wrong epoch from an
        expired lease. The state machine's message is part of the replicated state, so it cannot be changed.
        """
        lease = model.initialization
        if epoch != lease.epoch:
            message = f"epoch {epoch} of the initialization lease is not the current one, {lease.epoch}"
        elif lease.session != caller.session:
            message = f"the initialization lease of epoch {epoch} has ended: it was not renewed in time"
        else:
            return
        raise Refusal(Reason.STALE_LEASE, message, epoch=lease.epoch, hint="claim it again, and send the values again")

    async def _refuse_incomplete(
        self, reconciler: ShardReconciler, model: ModelRecord, epoch: int, *, opens: bool = False
    ) -> None:
        """Raise `Refusal` unless every group has received all initial values under the lease `epoch`.

        With `opens`, the groups also open their shards now. That is safe for a published version, because no client
        reads the version before the metadata group commits it.
        """
        question = OpenShard(model=model.model, generation=model.generation, epoch=epoch, check_only=not opens)
        replies = await reconciler.ask_all(model, question)
        missing = [f"group {group}: {reply.message}" for group, reply in replies.items() if not reply.ok]
        if missing:
            raise Refusal(
                Reason.NOT_OPEN,
                f"not every block holds values of epoch {epoch}: {listed(missing)}",
                code="FAILED_PRECONDITION",
                epoch=epoch,
                hint="send the missing initial values",
            )
