"""The last resort for a group whose majority is forgetful: an operator accepts that entries may be lost.

Such a group has no quorum that could refill its members. Owns how a forgetful mark (W7 forgetful-replicas) ends without
a refill, in a data folder that no server uses. Invariants: this works only for a forgetful replica whose term and vote
are intact, and only if the caller names the last index that it holds; the end of the mark is durable when `accept_loss`
returns; a refusal changes nothing. Must not know: command lines, other replicas.
"""

from __future__ import annotations

import contextlib

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, SnapshotMeta
from paramserver.consensus.storage import clean_shutdown
from paramserver.consensus.storage.errors import LossRefused, NoSuchGroup, SnapshotDamaged, StorageFailed
from paramserver.consensus.storage.interface import FileSystem, GroupAppend, Identity
from paramserver.consensus.storage.options import WalOptions
from paramserver.consensus.storage.snapshots import SnapshotFiles
from paramserver.consensus.storage.wal.recovery import read_log
from paramserver.consensus.storage.wal.tables import Mark


@dataclass(frozen=True, slots=True, kw_only=True)
class SurvivingLog:
    """What a forgetful replica still holds: all entries up to `last_index`, with those that its snapshot covers.
    `replica` 0: the bootstrap's. `why`: why it may have held more."""

    group: GroupId
    replica: int
    term: int
    vote: int
    commit: int
    snapshot_index: int
    last_index: int
    last_term: int
    why: str


def held(filesystem: FileSystem, folder: str, identity: Identity, group: GroupId) -> SurvivingLog:
    """What the next start would find; nothing is written. Raises `LossRefused` if this folder has no such loss, and the
    errors of reading the log."""
    log = read_log(filesystem, f"{folder}/wal", identity)
    found = log.groups.get(group)
    if found is None:
        known = ", ".join(map(str, sorted(log.groups))) or "none"
        raise NoSuchGroup(f"this directory has no replica of group {group}; it has groups {known}")
    if doubt := clean_shutdown.possible_loss(filesystem, folder):
        found.mark_forgetful(doubt)
    if Mark.HARD_STATE_LOST in found.marks:
        raise LossRefused(
            f"group {group}'s replica may also have lost its term and vote, so it could vote twice and cannot rejoin; "
            "replace the node (paramserver node replace)"
        )
    if Mark.FORGETFUL not in found.marks:
        raise LossRefused(f"group {group}'s replica in this directory is not forgetful: it lost nothing and can vote")
    entries, snapshot = found.prefix(), found.snapshot
    if snapshot is not None:
        _check_snapshot(filesystem, folder, group, snapshot)
    base = (snapshot.index, snapshot.term) if snapshot is not None else (0, 0)
    last = (entries[-1][0], entries[-1][1].term) if entries else base
    return SurvivingLog(
        group=group,
        replica=found.create.replica if found.create is not None else 0,
        term=found.hard_state.term,
        vote=found.hard_state.vote,
        commit=found.hard_state.commit,
        snapshot_index=base[0],
        last_index=last[0],
        last_term=last[1],
        why=found.damage,
    )


def accept_loss(
    filesystem: FileSystem,
    folder: str,
    identity: Identity,
    group: GroupId,
    keep_up_to: int,
    options: WalOptions | None = None,
) -> SurvivingLog:
    """End the mark. The caller holds the folder's lock. Raises `LossRefused` before anything is written, also if
    `keep_up_to` is not the last index held, because then the operator means another loss; and the errors of opening a
    log."""
    found = held(filesystem, folder, identity, group)
    if keep_up_to != found.last_index:
        raise LossRefused(
            f"group {group}'s replica in this directory has entries up to index {found.last_index}, not {keep_up_to}"
        )
    # Open the log as a start does. This marks the other groups that may have lost entries, durably, before the file
    # that tells of the crash is changed.
    wal, recovery = clean_shutdown.open_log(filesystem, folder, identity, options)
    with contextlib.closing(wal):
        now = recovery.groups[group]
        base = now.snapshot.index if now.snapshot is not None else 0
        if not now.forgetful or now.hard_state_lost or base + len(now.entries) != found.last_index:
            raise StorageFailed(f"the log in {folder} changed between two reads")
        wal.write([GroupAppend(group=group, clear_forgetful=True)])
        wal.sync()
    return found


def _check_snapshot(filesystem: FileSystem, folder: str, group: GroupId, meta: SnapshotMeta) -> None:
    """The snapshot must be readable: otherwise the next start would drop it and all entries, and mark the replica
    again."""
    try:
        SnapshotFiles(filesystem, f"{folder}/snapshots", read_only=True).verify(group, meta)
    except SnapshotDamaged as error:
        raise LossRefused(
            f"group {group}'s snapshot cannot be read ({error}), so the entries after it are unusable; start the "
            "server once to discard both, stop it and run this command again: the replica is then empty"
        ) from None
