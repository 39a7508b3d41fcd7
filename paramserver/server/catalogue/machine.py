"""The state machine of the metadata group (group 0), which stores models, placement, ranks, sessions and locks.

The machine records the desired state of the cluster. A data group acts only on its own log, so `reconciler.py` forwards
these decisions to the data groups.

Invariants:
- A command with a session takes effect at most once.
- Ids, view numbers and epochs only increase.
- A model's spec never changes, except that `max_rows` can increase and `when_full` can become "drop".
- A model is *opened* for training when it has all its initial values. After that, it accepts no more of them.
- Only a new cluster can be closed.
- The machine is deterministic. It reads no clock, and a lease ends only through a command.

`apply` runs on the apply thread. Any thread may read `models`, `nodes` and `session()`, because their values are
immutable.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import replace

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason
from paramserver.consensus.core.interface import Entry, GroupId, NodeId, Payload
from paramserver.model.spec import Mode, ModelSpec
from paramserver.model.table_limits import grown
from paramserver.server.catalogue import snapshots
from paramserver.server.catalogue.backups import history, pins
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.commands import (
    BadCommand,
    ChangeRate,
    ClaimInitialization,
    ClaimRank,
    ClientCommand,
    Command,
    CommandEnvelope,
    CreateModel,
    DeleteModel,
    ExpireLease,
    LoadModel,
    ModelOpened,
    OpenCluster,
    OpenSession,
    PinAdvanced,
    PinModel,
    PublishVersion,
    RateAdvanced,
    RegisterNode,
    ReleasePin,
    ReleaseRank,
    RestoreHistory,
    RollBack,
    SetRoster,
    ShardCreated,
    ShardDeleted,
    TakeCut,
    decode,
)
from paramserver.server.catalogue.locks import records as locks
from paramserver.server.catalogue.models import rates, replacing, sharding, table
from paramserver.server.catalogue.placement.records import (
    Placement,
    PlacementCommand,
    Reshape,
    advance,
    register,
    reshape,
)
from paramserver.server.catalogue.publishing import versions
from paramserver.server.catalogue.ranks import curves
from paramserver.server.catalogue.rounds import rosters
from paramserver.server.catalogue.sessions import CommandResult, SessionRecord, Sessions, refusal
from paramserver.server.catalogue.state import (
    AccessToken,
    DeletedModel,
    InitializationLease,
    Lease,
    ModelId,
    ModelRecord,
    NodeRecord,
    SessionId,
    ShardRecord,
)
from paramserver.server.catalogue.tokens.records import RevokeToken, change
from paramserver.server.shard.machine.commands import ReviseTables
from paramserver.wire.protos import RankView, shared_spec_proto

MODELS_MAX = 1024
"""The maximum number of models in a cluster."""
SPECS_BYTES_MAX = 64 << 20
"""The limit on the total size of all serialized specs."""
NAME_CHARS_MAX = 200
CLIENT_BYTES = 16
DIGEST_BYTES = 32
SESSION_BYTES = 512
"""The estimated size of a session, for `size_bytes`."""


class CatalogueMachine:
    """The `StateMachine` of group 0. `data_groups` is derived from the member list, and is equal on every node."""

    def __init__(self, data_groups: tuple[GroupId, ...]) -> None:
        self._data_groups = data_groups
        self._sessions = Sessions()
        self._next_model: ModelId = 1
        self._specs_bytes = 0
        self._held = dict.fromkeys(data_groups, 0)
        self.models: Mapping[ModelId, ModelRecord] = {}
        """The existing models. This mapping is replaced on every change, and never modified in place."""
        self.leaving: Mapping[ModelId, DeletedModel] = {}
        """The deleted models that some data groups have not dropped yet. Like `models`, it is replaced on change."""
        self.placement = Placement()
        self.locks = locks.Locks()
        self.curves: curves.Curves = {}
        self.closed = False
        """Whether workers must wait for a restore (`backups/opening.py`)."""

    def reset(self) -> None:
        """Clear the state. This is called when a replica of group 0 is created or deleted on this node."""
        self._sessions = Sessions()
        self._next_model = 1
        self._specs_bytes = 0
        self._held = dict.fromkeys(self._data_groups, 0)
        self.models = {}
        self.leaving = {}
        self.placement = Placement()
        self.locks = locks.Locks()
        self.curves = {}
        self.closed = False

    # --- reading, from any thread

    @property
    def is_new(self) -> bool:
        """Whether the cluster has never had a registered node or a model."""
        return not self.placement.nodes and self._next_model == 1

    @property
    def next_model(self) -> ModelId:
        """The id that the next model gets. Every lower id has been used."""
        return self._next_model

    @property
    def nodes(self) -> Mapping[NodeId, NodeRecord]:
        return self.placement.nodes

    @property
    def groups(self) -> tuple[GroupId, ...]:
        """All groups of the cluster, group 0 first."""
        return (CATALOGUE_GROUP, *self._data_groups)

    def session(self, session: SessionId) -> SessionRecord | None:
        return self._sessions.get(session)

    def named(self, name: str) -> ModelRecord | None:
        return table.named(self.models.values(), name)

    def known_as(self, name: str) -> str:
        return table.known_as(self.models.values(), name)

    def being_loaded(self, name: str) -> ModelRecord | None:
        return table.being_loaded(self.models.values(), name)

    # --- StateMachine

    def apply(self, entry: Entry) -> CommandResult:
        try:
            envelope = decode(entry.payload)
        except BadCommand as error:
            return refusal(Reason.INVALID, str(error))
        return self._apply_once(envelope) if envelope.session else self._apply(envelope.command, 0)

    def snapshot(self) -> Iterator[Payload]:
        # The values are immutable and the lists are copied now, so later commands cannot affect the snapshot.
        return snapshots.write(
            next_model=self._next_model,
            next_session=self._sessions.next_session,
            placement=self.placement,
            sessions=list(self._sessions),
            models=list(self.models.values()),
            leaving=list(self.leaving.values()),
            locks=self.locks,
            closed=self.closed,
            curves=self.curves,
        )

    def restore(self, chunks: Iterator[memoryview]) -> None:
        contents = snapshots.read(chunks)
        sessions = Sessions()
        for session in contents.sessions:
            sessions.put(session)
        sessions.next_session = contents.next_session
        self.closed = contents.closed
        self._sessions = sessions
        self._next_model = contents.next_model
        self._specs_bytes = sum(_spec_bytes(model) for model in contents.models)
        self.placement = contents.placement
        self.locks = contents.locks
        self.curves = contents.curves
        self.models = {model.model: model for model in contents.models}
        self.leaving = {gone.model: gone for gone in contents.leaving}
        self._held = sharding.loads(self._data_groups, contents.models)

    def shards_for(
        self, spec: ModelSpec, rule: sharding.ShardingRule, groups: tuple[GroupId, ...] = ()
    ) -> tuple[ShardRecord, ...]:
        """Return the shards that a model would get if it were created next."""
        return sharding.place(rule, spec, self._next_model, self._held, groups)

    def size_bytes(self) -> int:
        records = SESSION_BYTES * len(self._sessions) + 256 * len(self.models)
        return self._specs_bytes + records + self.locks.size_bytes() + curves.size_bytes(self.curves)

    # --- deduplication

    def _apply_once(self, envelope: CommandEnvelope) -> CommandResult:
        session = self._sessions.get(envelope.session)
        if session is None:
            return refusal(Reason.UNKNOWN_SESSION, f"session {envelope.session} is not open; open a new one")
        if not session.owns(envelope.secret_digest):
            return refusal(Reason.WRONG_SECRET, f"the secret is not that of session {envelope.session}")
        answered = session.answered(envelope.sequence)
        if answered is not None:
            return answered
        if envelope.sequence <= session.forgotten:
            message = f"sequence {envelope.sequence} is not above {session.forgotten}, whose answer is no longer kept"
            return refusal(Reason.OUT_OF_ORDER, message)
        answer = self._apply(envelope.command, session.session)
        self._sessions.put(session.with_answer(envelope.sequence, answer))
        return answer

    def _apply(self, command: Command, session: SessionId) -> CommandResult:
        match command:
            case OpenSession():
                return self._open_session(command)
            case RegisterNode(node, closes):
                if closes and self.is_new:
                    self.closed = True
                self.placement = register(self.placement, node)
                return CommandResult(ok=True)
            case OpenCluster():
                self.closed = False
                return CommandResult(ok=True)
            case _ if isinstance(command, PlacementCommand):
                self.placement, answer = advance(self.placement, command)
                return answer
            case AccessToken() | RevokeToken():
                self.placement, answer = change(self.placement, command)
                return answer
            case ShardCreated():
                return self._shard_created(command)
            case ShardDeleted():
                return self._shard_deleted(command)
            case ExpireLease():
                return self._expire(command)
            case RateAdvanced():
                return self._rate(command)
            case PinAdvanced():
                return self._pin(command, 0)
            case SetRoster():
                return self._roster(command)
            case RestoreHistory():
                return self._restore_history(command)
            case TakeCut():
                return self._cut(command)
            case ReviseTables():
                return self._grow(command)
            case curves.AddScalars():
                self.curves = curves.added(self.curves, command, self.models.values())
                return CommandResult(ok=True)
            case locks.EndClaim() | locks.RaiseLockToken() | locks.PassBarrier():
                self.locks = locks.change(self.locks, command)
                return CommandResult(ok=True)
            case _ if session == 0:
                return refusal(Reason.UNKNOWN_SESSION, "this command needs a session")
            case _:
                return self._of_client(command, session)

    def _of_client(self, command: ClientCommand, session: SessionId) -> CommandResult:
        match command:
            case CreateModel():
                return self._create(command)
            case LoadModel():
                return self._load(command, session)
            case DeleteModel():
                return self._delete(command, session)
            case ClaimInitialization():
                return self._claim_initialization(command, session)
            case ModelOpened():
                return self._open(command, session)
            case ClaimRank():
                return self._claim_rank(command, session)
            case ReleaseRank():
                return self._release(command, session)
            case ChangeRate():
                return self._rate(command)
            case PinModel() | ReleasePin():
                return self._pin(command, session)
            case PublishVersion():
                return self._publish(command, session)
            case RollBack():
                return self._roll_back(command, session)
            case locks.AcquireLock():
                owner = self._sessions.get(session)
                assert owner is not None
                self.locks, answer = locks.acquire(self.locks, command, owner)
                return answer
            case Reshape():
                self.placement, answer = reshape(self.placement, command, self.groups)
                return answer

    # --- sessions

    def _open_session(self, command: OpenSession) -> CommandResult:
        if len(command.client) != CLIENT_BYTES or len(command.secret_digest) != DIGEST_BYTES:
            return refusal(Reason.INVALID, f"client takes {CLIENT_BYTES} bytes, secret_digest {DIGEST_BYTES}")
        if len(command.name) > NAME_CHARS_MAX:
            return refusal(Reason.INVALID, f"name has {len(command.name)} characters, at most {NAME_CHARS_MAX}")
        known = self._sessions.find(command.client)
        if known is not None:
            if not known.owns(command.secret_digest):
                return refusal(Reason.WRONG_SECRET, "this client id has another secret")
            self._sessions.put(known)
            return CommandResult(ok=True, value=known.session)
        opened = self._sessions.open(
            client=command.client, secret_digest=command.secret_digest, name=command.name, in_use=self._in_use
        )
        if opened is None:
            return refusal(Reason.TOO_LARGE, "all sessions are in use")
        return CommandResult(ok=True, value=opened.session)

    def _in_use(self, session: SessionId) -> bool:
        """Return whether the session holds a rank or an initialization lease, in which case it must not be evicted."""
        return any(
            model.initialization.session == session
            or any(lease.held and lease.session == session for lease in model.leases)
            for model in self.models.values()
        )

    # --- models

    def _create(self, command: CreateModel) -> CommandResult:
        spec = command.spec
        existing = self.named(spec.name)
        if existing is not None:
            if existing.spec == spec:
                return CommandResult(ok=True, value=existing.model)
            message = f"model {spec.name!r} exists with another spec"
            return refusal(Reason.SPEC_MISMATCH, message, value=existing.model)
        problems = spec.validate()
        if problems:  # The leader validates the spec too. This guards against a faulty proposer.
            return refusal(Reason.INVALID, "; ".join(str(problem) for problem in problems))
        if self.being_loaded(spec.name) is not None:
            return refusal(
                Reason.CONFLICT, f"model {spec.name!r} is being loaded from a checkpoint", condition=Condition.LOADING
            )
        return self._add(table.new(self._next_model, command, self._held))

    def _load(self, command: LoadModel, session: SessionId) -> CommandResult:
        problems = command.spec.validate()
        if problems:
            return refusal(Reason.INVALID, "; ".join(str(problem) for problem in problems))
        made = table.load(self.models, self._next_model, command, session, self._held)
        return made if isinstance(made, CommandResult) else self._add(made)

    def _add(self, created: ModelRecord) -> CommandResult:
        if len(self.models) >= MODELS_MAX:
            return refusal(Reason.TOO_LARGE, f"the cluster holds {MODELS_MAX} models, its bound")
        if self._specs_bytes + _spec_bytes(created) > SPECS_BYTES_MAX:
            return refusal(Reason.TOO_LARGE, f"all specs together would be above {SPECS_BYTES_MAX} bytes")
        self._next_model += 1
        self._specs_bytes += _spec_bytes(created)
        sharding.add(self._held, created)
        self._put(created)
        return CommandResult(ok=True, value=created.model)

    def _grow(self, command: ReviseTables) -> CommandResult:
        model = self._find(command.model, command.generation)
        if isinstance(model, CommandResult):
            return model
        try:
            changed = replace(model, spec=grown(model.spec, command.max_rows, command.dropping))
        except ValueError as error:
            return refusal(Reason.INVALID, str(error))
        self._specs_bytes += _spec_bytes(changed) - _spec_bytes(model)
        self._put(changed)
        return CommandResult(ok=True)

    def _delete(self, command: DeleteModel, session: SessionId) -> CommandResult:
        model = self._find(command.model, command.generation)
        if isinstance(model, CommandResult):
            return model
        if (whole := versions.whole_of(self.models.values(), model)) is not None:
            return refusal(Reason.INVALID, f"model {model.spec.name!r} is a version of {whole.spec.name!r}")
        answer = table.delete(model, command, session)
        if answer.ok:
            self._remove(model)
            self.curves = curves.of_existing(self.curves, self.models.values())
        return answer

    def _remove(self, model: ModelRecord) -> None:
        """Remove a model and free its name. It stays in `leaving` until all data groups have dropped it."""
        self.models = {number: one for number, one in self.models.items() if number != model.model}
        self.leaving = {**self.leaving, model.model: table.leaving(model)}
        self._specs_bytes -= _spec_bytes(model)
        sharding.add(self._held, model, sign=-1)
        if model.spec.mode is Mode.PUBLISHED:
            self._remove_versions(number for one in model.published for number in one.models)
            self._remove_versions(versions.staged(self.models.values(), model))

    def _remove_versions(self, weights: Iterable[ModelId]) -> None:
        for number in list(weights):
            self._remove(self.models[number])

    def _shard_deleted(self, command: ShardDeleted) -> CommandResult:
        gone = self.leaving.get(command.model)
        if gone is not None:
            left = replace(gone, groups=gone.groups - {command.group})
            others = {number: one for number, one in self.leaving.items() if number != gone.model}
            self.leaving = {**others, gone.model: left} if left.groups else others
        return CommandResult(ok=True)

    def _shard_created(self, command: ShardCreated) -> CommandResult:
        model = self._find(command.model, command.generation)
        if isinstance(model, CommandResult):
            return model
        if model.shard_of(command.group) is None:
            return refusal(Reason.NOT_FOUND, f"group {command.group} has no shard of model {command.model}")
        self._put(replace(model, created=model.created | {command.group}))
        return CommandResult(ok=True)

    def _claim_initialization(self, command: ClaimInitialization, session: SessionId) -> CommandResult:
        model = self._find(command.model, command.generation)
        if isinstance(model, CommandResult):
            return model
        if model.open:
            return refusal(Reason.ALREADY_OPEN, "the model is open: its values are there")
        if model.loading:
            return refusal(
                Reason.CONFLICT,
                "the model is being loaded from a checkpoint: it takes no initial values",
                condition=Condition.LOADING,
            )
        lease = model.initialization
        if lease.session not in (0, session):
            return refusal(Reason.RANK_TAKEN, "another client is sending initial values", holder=lease.session)
        taken = InitializationLease(epoch=lease.epoch + 1, session=session)
        self._put(replace(model, initialization=taken))
        return CommandResult(ok=True, value=taken.epoch)

    def _open(self, command: ModelOpened, session: SessionId) -> CommandResult:
        model = self._find(command.model, command.generation)
        if isinstance(model, CommandResult):
            return model
        lease = model.initialization
        if model.open:
            # The model is already open, but the client that opened it may retry with a new sequence number. Such a
            # retry names the same lease epoch, and succeeds.
            if command.epoch == lease.epoch:
                return CommandResult(ok=True, value=lease.epoch)
            return refusal(Reason.ALREADY_OPEN, f"the model was opened with epoch {lease.epoch}", value=lease.epoch)
        if command.epoch != lease.epoch or lease.session != session:
            message = f"epoch {command.epoch} of the initialization lease is not the current one, {lease.epoch}"
            return refusal(Reason.STALE_LEASE, message, value=lease.epoch, holder=lease.session)
        before = table.replaced(self.models, model)
        if isinstance(before, CommandResult):
            return before
        if command.replaces and (not before or (before.model, before.view.number) != (command.replaces, command.view)):
            return refusal(Reason.CONFLICT, "a worker joined the model during the change; stop it and try again")
        if before is not None:
            if obstacle := replacing.obstacle(before, command.replacement, session):
                return refusal(Reason.CONFLICT, obstacle, value=before.model)
            self._remove(before)
            if command.replaces:
                model = replace(model, origin=before.origin or before.model)
        # The initialization lease ends here, and cannot be claimed again once the model is open. Its epoch is therefore
        # final, and every data group can open its shard with this epoch.
        self._put(replace(model, open=True, initialization=replace(lease, session=0)))
        return CommandResult(ok=True, value=lease.epoch)

    # --- ranks

    def _claim_rank(self, command: ClaimRank, session: SessionId) -> CommandResult:
        model = self._find(command.model, command.generation)
        if isinstance(model, CommandResult):
            return model
        if not 0 <= command.rank < len(model.leases):
            return refusal(Reason.INVALID, f"rank {command.rank} is not in 0..{len(model.leases) - 1}")
        lease = model.leases[command.rank]
        if lease.held and lease.session != session:
            return refusal(Reason.RANK_TAKEN, f"rank {command.rank} is held", holder=lease.session, value=lease.epoch)
        # Claiming the rank of a published model makes the caller its publisher. Drop the previous publisher's
        # unfinished uploads (P3 one-publisher).
        if model.spec.mode is Mode.PUBLISHED:
            self._remove_versions(versions.staged(self.models.values(), model))
        taken = Lease(epoch=lease.epoch + 1, session=session, held=True)
        epochs = _with(model.view.lease_epochs, command.rank, taken.epoch)
        view = RankView(model.view.number + 1, model.view.first_step, epochs)
        if model.spec.mode is Mode.ROUNDS:
            # The view lists the ranks that must contribute. When a model trains in rounds, a claim does not change the
            # view. The view changes only when the rank is chosen to contribute to a round.
            view = model.view
        self._put(replace(model, leases=_with(model.leases, command.rank, taken), view=view))
        return CommandResult(ok=True, value=taken.epoch, view=view.number)

    def _release(self, command: ReleaseRank, session: SessionId) -> CommandResult:
        model = self._find(command.model)
        if isinstance(model, CommandResult):
            return model
        lease = self._lease(model, command.rank)
        if lease is None or lease.session != session or lease.epoch != command.lease_epoch:
            return refusal(Reason.STALE_LEASE, f"rank {command.rank} is not held under epoch {command.lease_epoch}")
        self._end_lease(model, command.rank)
        return CommandResult(ok=True)

    def _expire(self, command: ExpireLease) -> CommandResult:
        model = self._find(command.model)
        if isinstance(model, CommandResult):
            return model
        if command.initialization:
            lease = model.initialization
            if model.open or lease.session == 0 or lease.epoch != command.lease_epoch:
                return refusal(Reason.STALE_LEASE, "the initialization lease moved on")
            if model.loading:
                # The client that was loading a checkpoint is gone, so drop the partly loaded model. If that model was
                # going to replace another one, the old model is still intact.
                self._remove(model)
                return CommandResult(ok=True)
            self._put(replace(model, initialization=replace(lease, session=0)))
            return CommandResult(ok=True)
        held = self._lease(model, command.rank)
        if held is None or not held.held or held.epoch != command.lease_epoch:
            return refusal(Reason.STALE_LEASE, f"the lease of rank {command.rank} moved on")
        self._end_lease(model, command.rank)
        return CommandResult(ok=True)

    # --- learning rates

    def _rate(self, command: ChangeRate | RateAdvanced) -> CommandResult:
        model = self._find(command.model, command.generation)
        if isinstance(model, CommandResult):
            return model
        if isinstance(command, ChangeRate):
            changed, answer = rates.change(model, command)
        else:
            changed, answer = rates.advance(model, command)
        if answer.ok:
            self._put(changed)
        return answer

    # --- pins

    def _pin(self, command: PinModel | PinAdvanced | ReleasePin, session: SessionId) -> CommandResult:
        model = self._find(command.model, command.generation)
        if isinstance(model, CommandResult):
            return model
        match command:
            case PinModel():
                changed, answer = pins.place(model, command, session, self.models.values())
            case PinAdvanced():
                changed, answer = pins.advance(model, command)
            case ReleasePin():
                changed, answer = pins.release(model, command, session)
        if answer.ok and changed != model:
            self._put(changed)
        return answer

    def _cut(self, command: TakeCut) -> CommandResult:
        changed = pins.cut(self.models, command)
        if isinstance(changed, CommandResult):
            return changed
        for model in changed:
            self._put(model)
        return CommandResult(ok=True)

    # --- published versions

    def _publish(self, command: PublishVersion, session: SessionId) -> CommandResult:
        model = self._find(command.model, command.generation)
        if isinstance(model, CommandResult):
            return model
        weights = self._find(command.weights) if command.weights else None
        if isinstance(weights, CommandResult):
            return weights
        delta = self._find(command.delta) if command.delta else None
        if isinstance(delta, CommandResult):
            return delta
        later = self._find(command.later_whole) if command.later_whole else None
        if isinstance(later, CommandResult):
            return later
        related = versions.relatives(self.models.values(), model) if command.parts or command.of_whole else {}
        published = versions.publish(model, weights, delta, later, command, session, related)
        if isinstance(published, CommandResult):
            return published
        sent = ((weights, command.weights_epoch), (delta, command.delta_epoch), (later, command.later_epoch))
        first, *more = (ModelOpened(one.model, one.generation, epoch) for one, epoch in sent if one is not None)
        opened = self._open(first, session)
        if opened.ok:
            for one in more:
                self._open(one, session)
            self._put_published(replace(model, published=published), {command.delta, command.later_whole} - {0})
        return opened

    def _roll_back(self, command: RollBack, session: SessionId) -> CommandResult:
        model = self._find(command.model, command.generation)
        if isinstance(model, CommandResult):
            return model
        if command.discard or command.together:
            related = versions.relatives(self.models.values(), model)
            if command.discard:
                changed = versions.discard_parts(related, model, command, session)
            else:
                changed = versions.roll_back_together(related.values(), model, command, session)
            if isinstance(changed, CommandResult):
                return changed
        else:  # Roll back only this model. The entry may come from an older server, which does not support parts.
            published = versions.roll_back(model, command, session)
            if isinstance(published, CommandResult):
                return published
            changed = (replace(model, published=published),)
        for one in changed:
            self._put_published(one)
        return CommandResult(ok=True)

    def _put_published(self, model: ModelRecord, opened: Set[ModelId] = frozenset()) -> None:
        """Store a published model, and delete the weights and deltas that its versions no longer refer to.

        `opened` lists the uploaded weights and deltas that the current command has just opened. They are deleted too if
        no version refers to them.
        """
        kept = {number for one in model.published for number in one.models}
        before = {number for one in self.models[model.model].published for number in one.models} | opened
        self._put(model)
        self._remove_versions(sorted(before - kept))

    # --- rounds

    def _roster(self, command: SetRoster) -> CommandResult:
        model = self._find(command.model, command.generation)
        if isinstance(model, CommandResult):
            return model
        changed, answer = rosters.set_roster(model, command)
        if answer.ok:
            self._put(changed)
        return answer

    # --- restored models

    def _restore_history(self, command: RestoreHistory) -> CommandResult:
        model = self._find(command.model, command.generation)
        if isinstance(model, CommandResult):
            return model
        changed, answer = history.restore(model, command)
        if answer.ok:
            self._put(changed)
        return answer

    # --- helpers

    def _lease(self, model: ModelRecord, rank: int) -> Lease | None:
        return model.leases[rank] if 0 <= rank < len(model.leases) else None

    def _end_lease(self, model: ModelRecord, rank: int) -> None:
        """Mark the rank as free.

        Normally the rank stays in the model's view (the list of ranks that must contribute), so steps wait until
        another worker claims it. In elastic mode, a new view omits the rank, and steps continue without it (E1
        elastic-ranks).
        """
        leases, view = _with(model.leases, rank, replace(model.leases[rank], held=False)), model.view
        if model.spec.mode is Mode.ELASTIC and view.lease_epochs[rank]:
            view = RankView(view.number + 1, view.first_step, _with(view.lease_epochs, rank, 0))
        self._put(replace(model, leases=leases, view=view))

    def _find(self, model: ModelId, generation: int | None = None) -> ModelRecord | CommandResult:
        found = self.models.get(model)
        if found is None:
            return refusal(Reason.NOT_FOUND, f"no model has the id {model}")
        if generation is not None and generation != found.generation:
            message = f"model {model} has generation {found.generation}, not {generation}"
            return refusal(Reason.STALE_EPOCH, message, value=found.generation)
        return found

    def _put(self, model: ModelRecord) -> None:
        self.models = {**self.models, model.model: model}


def _with[T](values: tuple[T, ...], index: int, value: T) -> tuple[T, ...]:
    return (*values[:index], value, *values[index + 1 :])


def _spec_bytes(model: ModelRecord) -> int:
    return int(shared_spec_proto(model.spec).ByteSize())
