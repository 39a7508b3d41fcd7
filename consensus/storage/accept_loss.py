"""Let an operator accept the loss of log entries, as a last resort for a group that has no quorum.

A replica that may have lost acknowledged entries is marked *forgetful*. It does not vote until a leader has
resynchronized it (W7 forgetful-replicas). If a majority of a group is forgetful, no leader can be elected. This module
removes the mark without resynchronizing the replica. No server may be using the data directory at the time.

Invariants:

* The mark is removed only if the replica's term and vote are intact.
* The caller must confirm the loss by passing the last index that the replica still has.
* The removal is durable when `accept_loss` returns. A rejected request changes nothing.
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
    """A summary of what remains in the log of a forgetful replica.

    The replica has every entry up to `last_index`, either in its log or in its snapshot. `replica` is 0 for a replica
    that was created with the cluster. `why` explains why later entries may have been lost.
    """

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
    """Return what the next server start would find for the group, without writing anything.

    Raises `LossRefused` if there is no loss that can be accepted, and any error that `read_log` raises.
    """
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
        raise LossRefused(
            f"group {group}'s replica in this directory is not forgetful, so it can vote: it lost nothing, or its "
            "loss was already accepted; if the other disks are lost, run paramserver backup rescue"
        )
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
    """Remove the forgetful mark of the group's replica. The caller must hold the lock on the data directory.

    `keep_up_to` must be the replica's last index. Any other value means that the operator expects a different loss.

    Raises `LossRefused` before writing anything if the request is rejected, and any error that `Wal.open` raises.
    """
    found = held(filesystem, folder, identity, group)
    if keep_up_to != found.last_index:
        raise LossRefused(
            f"group {group}'s replica in this directory has entries up to index {found.last_index}, not {keep_up_to}"
        )
    # Open the log in the same way as a starting server, because other groups may have lost entries in the same crash.
    # `open_log` durably marks those groups as forgetful before it erases the evidence of the crash.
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
    """Raise `LossRefused` if the snapshot is unreadable.

    The next server start would discard such a snapshot and all entries, and mark the replica as forgetful again.
    Removing the mark now would therefore be useless.
    """
    try:
        SnapshotFiles(filesystem, f"{folder}/snapshots", read_only=True).verify(group, meta)
    except SnapshotDamaged as error:
        raise LossRefused(
            f"group {group}'s snapshot cannot be read ({error}), so the entries after it are unusable; start the "
            "server once to discard both, stop it and run this command again: the replica is then empty"
        ) from None
