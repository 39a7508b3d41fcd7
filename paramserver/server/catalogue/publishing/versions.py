"""Applies the commands that publish and roll back weights (P1 whole-versions, P2 never-backwards, P3 one-publisher).

A published model has no weights of its own, only a list of versions. The bytes of each version are stored in a separate
model, `NAME@VERSION`, which is uploaded like a checkpoint. When the upload is complete, one command *opens* that model
(makes it readable) and makes it the newest version. A version is stored in full, as a delta from the previous version,
or both.

Several processes can publish one model in *parts*. Each part is a published model of its own. The *combined model*
(`whole` in the code) lists the parts. Readers see only the versions of the combined model.

Invariants:
- Versions are ordered by (epoch, version). Only a rollback or a new tensor layout increases the epoch.
- Only the publisher, which holds the lease of rank 0, can change the versions.
- The newest version is always readable, either in full or through deltas from a full version.

The catalogue's state machine calls these pure functions. They return the new state, or a `CommandResult` with an error.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from dataclasses import replace

from paramserver.common.errors import Reason
from paramserver.model.spec import Mode
from paramserver.model.versions import SEPARATOR, part_name, rests_on, whole_name
from paramserver.server.catalogue.commands import PublishVersion, RollBack
from paramserver.server.catalogue.sessions import CommandResult, refusal
from paramserver.server.catalogue.state import ModelId, ModelRecord, SessionId, VersionRecord


def publish(
    model: ModelRecord,
    weights: ModelRecord | None,
    delta: ModelRecord | None,
    later_whole: ModelRecord | None,
    command: PublishVersion,
    session: SessionId,
    relatives: Mapping[str, ModelRecord],
) -> tuple[VersionRecord, ...] | CommandResult:
    """Return the model's versions after the command, or an error.

    `weights`, `delta` and `later_whole` are the models that hold the command's uploads. `later_whole` holds the full
    weights of an earlier version that was published only as a delta. If the command involves parts, `relatives` holds
    the combined model and its parts by name.

    The caller must open the uploads afterwards, starting with `weights`, or with `delta` if there are no weights. If
    that first upload cannot be opened, the caller must reject the command. Opening the others cannot fail.
    """
    if (fenced := _fenced(model, command.lease_epoch, session)) is not None:
        return fenced
    name, version = model.spec.name, command.version
    if weights is not None and not (weights.loading and _is_version_of(weights, model)):
        return refusal(Reason.INVALID, f"model {weights.model} does not hold version {version} of {name!r}")
    if delta is not None and not (
        delta.loading and _is_version_of(delta, model) and delta.initialization.epoch == command.delta_epoch
    ):
        return refusal(Reason.INVALID, f"model {delta.model} is no delta of {name!r}")
    if later_whole is not None and not (
        later_whole.loading
        and _is_version_of(later_whole, model)
        and later_whole.initialization.epoch == command.later_epoch
    ):
        return refusal(Reason.INVALID, f"model {later_whole.model} is no version of {name!r}")
    head = model.published[-1] if model.published else None
    if head is not None and version <= head.version:
        same = version == head.version and command.digest == head.digest
        message = f"version {version} of {name!r} is {'published' if same else 'not above the newest'}, {head.version}"
        return refusal(Reason.CONFLICT, message, value=head.version)
    for part in range(command.parts):
        there = relatives.get(part_name(name, part))
        if there is None or version not in available(there.published):
            return refusal(Reason.CONFLICT, f"part {part} of {name!r} does not have version {version} any more")
    if weights is None and (delta is None or head is None or head.layout != command.layout):
        return refusal(Reason.INVALID, f"version {version} of {name!r} is a delta of nothing that is kept")
    epoch = 1 if head is None else head.epoch + (head.layout != command.layout)
    made = VersionRecord(
        epoch,
        version,
        command.digest,
        command.layout,
        command.weights,
        command.size,
        command.delta if head is not None else 0,
        command.delta_size if head is not None else 0,
    )
    before = (
        replace(one, weights=command.later_whole)
        if one.version == command.later_version and later_whole is not None and not one.weights
        else one
        for one in model.published
    )
    whole = relatives.get(whole_name(name)) if command.of_whole else None
    return _kept((*before, made), command, available(whole.published) if whole is not None else {})


def _kept(
    published: tuple[VersionRecord, ...], command: PublishVersion, whole: Container[int] = ()
) -> tuple[VersionRecord, ...]:
    """Return the versions to keep (P4 bounded-versions).

    These are kept in order of priority, while they fit into `command.keep_bytes`:

    1. The newest version, even if it does not fit.
    2. The `command.keep` newest versions.
    3. The versions that readers are pulling.
    4. Up to `command.keep_deltas` consecutive deltas that lead to the newest version.

    A version is kept together with everything that it is based on. For example, if version 3 is stored in full and
    versions 4 and 5 are deltas, keeping version 5 keeps all three. If a delta is kept, the record of the version before
    it stays in the list, even if that version's weights are dropped.

    If this model is a part, `whole` contains the versions of the combined model. They are treated like versions that
    are being pulled, and the newest of them is always kept.
    """
    newest = len(published) - 1
    whole_now = next((at for at in range(newest, -1, -1) if published[at].version in whole), newest)
    room = command.keep_bytes or sum(one.kept_bytes for one in published)
    wholes: set[int] = set()
    deltas: set[int] = set()

    def keeps(place: int) -> bool:
        nonlocal room
        base = rests_on(published, place)
        if base is None:
            return False
        more = set(range(base + 1, place + 1)) - deltas
        size = sum(published[at].delta_size for at in more) + (published[base].size if base not in wholes else 0)
        if size > room and place not in (newest, whole_now):
            return False
        room -= size
        wholes.add(base)
        deltas.update(more)
        return True

    keeps(newest)
    keeps(whole_now)
    left = max(1, command.keep)
    for place in range(newest, -1, -1):
        left -= left > 0 and keeps(place)
    read = {int.from_bytes(command.held[at : at + 8], "little") for at in range(0, len(command.held), 8)}
    for place in range(newest, -1, -1):
        if not read.isdisjoint(published[place].models) or published[place].version in whole:
            keeps(place)
        # A reader that is pulling this delta still needs it, even if the full version has been uploaded since.
        one = published[place]
        if one.delta and one.delta in read and place not in deltas and one.delta_size <= room:
            room -= one.delta_size
            deltas.add(place)
    for place in range(newest, max(-1, newest - command.keep_deltas), -1):
        one = published[place]
        if place not in deltas and (not one.delta or one.delta_size > room):
            break
        room -= one.delta_size if place not in deltas else 0
        deltas.add(place)
    return tuple(
        replace(
            one,
            weights=one.weights if place in wholes else 0,
            delta=one.delta if place in deltas else 0,
            delta_size=one.delta_size if place in deltas else 0,
        )
        for place, one in enumerate(published)
        if place in wholes or place in deltas or place + 1 in deltas
    )


def roll_back(model: ModelRecord, command: RollBack, session: SessionId) -> tuple[VersionRecord, ...] | CommandResult:
    """Drop all versions after `command.version`. If it is already the newest version, nothing changes."""
    if (fenced := _fenced(model, command.lease_epoch, session)) is not None:
        return fenced
    there = available(model.published)
    place = there.get(command.version)
    if place is None:
        kept = ", ".join(map(str, there)) or "none"
        return refusal(Reason.GONE, f"version {command.version} of {model.spec.name!r} is not kept; there are: {kept}")
    if place == len(model.published) - 1:
        return model.published
    to, head = model.published[place], model.published[-1]
    return (*model.published[:place], replace(to, epoch=head.epoch + 1))


def roll_back_together(
    relatives: Iterable[ModelRecord], model: ModelRecord, command: RollBack, session: SessionId
) -> tuple[ModelRecord, ...] | CommandResult:
    """Roll back the combined model and all its parts, and return the changed models (P1 whole-versions).

    `model` is the model that the caller publishes. The publishers of the other models lose their leases, so that they
    cannot continue from a dropped version. Each of them learns of the rollback when it reclaims its lease. It then
    requests the same rollback, which has no further effect.
    """
    rolled = roll_back(model, command, session)
    if isinstance(rolled, CommandResult):
        return rolled
    if rolled == model.published and command.rollbacks != model.rollbacks:
        return ()
    changed = [replace(model, published=rolled, rollbacks=model.rollbacks + 1)]
    for one in relatives:
        if one.model == model.model:
            continue
        published = one.published
        if published and published[-1].version > command.version:
            there = available(published)
            # An earlier run may have used more parts. The extra parts are left over and have no publisher, so the
            # rollback succeeds even if they lack the version.
            if command.version not in there and (one.leases[0].held or whole_name(one.spec.name) == one.spec.name):
                return refusal(Reason.GONE, f"version {command.version} of {one.spec.name!r} is not kept")
            published = _up_to(published, command.version)
        ended = replace(one.leases[0], held=False)
        changed.append(replace(one, published=published, rollbacks=one.rollbacks + 1, leases=(ended,)))
    return tuple(changed)


def discard_parts(
    relatives: Mapping[str, ModelRecord], model: ModelRecord, command: RollBack, session: SessionId
) -> tuple[ModelRecord, ...] | CommandResult:
    """Drop each part's versions that are newer than the combined model's newest version (P1 whole-versions).

    Return the updated parts. Readers see only the versions of the combined model, so they are not affected.

    A request from a dead publisher could still arrive and add a version to a part afterwards. To prevent that, this
    function ends the publisher's lease on every part except `model`.
    """
    if (fenced := _fenced(model, command.lease_epoch, session)) is not None:
        return fenced
    name = whole_name(model.spec.name)
    visible = relatives[name].published if name in relatives else ()
    return tuple(
        replace(
            part,
            published=_up_to(part.published, visible[-1].version if visible else -1),
            leases=part.leases if part.model == model.model else (replace(part.leases[0], held=False),),
        )
        for part in relatives.values()
        if part.spec.name != name
    )


def _up_to(published: tuple[VersionRecord, ...], version: int) -> tuple[VersionRecord, ...]:
    """Drop the versions above `version`. If there are any, the newest remaining version begins a new epoch."""
    if not published or published[-1].version <= version:
        return published
    last = max((at for one, at in available(published).items() if one <= version), default=-1)
    epoch = published[-1].epoch + 1
    return tuple(replace(kept, epoch=epoch) if at == last else kept for at, kept in enumerate(published[: last + 1]))


def relatives(models: Iterable[ModelRecord], model: ModelRecord) -> dict[str, ModelRecord]:
    """Return `model`'s combined model and all its parts, by name. The result includes `model`."""
    whole = whole_name(model.spec.name)
    return {
        one.spec.name: one
        for one in models
        if one.spec.mode is Mode.PUBLISHED and not one.loading and whole_name(one.spec.name) == whole
    }


def available(published: tuple[VersionRecord, ...]) -> dict[int, int]:
    """Map each version that a new reader can get to its index in `published`."""
    return {one.version: at for at, one in enumerate(published) if rests_on(published, at) is not None}


def _fenced(model: ModelRecord, lease_epoch: int, session: SessionId) -> CommandResult | None:
    """Return an error unless `session` is the model's current publisher."""
    name = model.spec.name
    if model.spec.mode is not Mode.PUBLISHED:
        return refusal(Reason.INVALID, f"model {name!r} is trained here: its versions are its steps")
    lease = model.leases[0]
    if lease.held and lease.session == session and lease.epoch == lease_epoch:
        return None
    message = f"the lease of epoch {lease_epoch} to publish {name!r} is over; epoch {lease.epoch} is the latest"
    return refusal(Reason.STALE_LEASE, message, value=lease.epoch, holder=lease.session)


def staged(models: Iterable[ModelRecord], model: ModelRecord) -> list[ModelId]:
    """Return the ids of the unfinished uploads for versions of `model`."""
    return [one.model for one in models if one.loading and _is_version_of(one, model)]


def whole_of(models: Iterable[ModelRecord], weights: ModelRecord) -> ModelRecord | None:
    """Return the published model that lists `weights` as one of its versions or deltas, if there is one."""
    if weights.spec.mode is not Mode.PUBLISHED:
        return None
    return next((one for one in models if any(weights.model in kept.models for kept in one.published)), None)


def _is_version_of(weights: ModelRecord, model: ModelRecord) -> bool:
    return weights.spec.mode is Mode.PUBLISHED and weights.spec.name.rpartition(SEPARATOR)[0] == model.spec.name
