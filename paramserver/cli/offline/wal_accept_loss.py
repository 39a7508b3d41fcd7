"""Implements `paramserver wal accept-loss`, the last resort for a Raft group that cannot elect a leader.

A replica that may have lost acknowledged entries is called forgetful, and may not vote. If a majority is forgetful, the
group stops until an operator accepts the loss with this command.

The command holds the data directory's lock, so the server must be stopped. Without `--keep-up-to`, the command only
reports what the replica still has. With `--keep-up-to INDEX`, the operator accepts the possible loss of entries above
INDEX, and only of those entries. `paramserver.consensus.storage.accept_loss` reads and changes the log.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from paramserver.cli import codes, flags
from paramserver.cli.changes import group_number
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.offline.folder import DataFolder
from paramserver.cli.text import SENTENCE_MAX, escape

if TYPE_CHECKING:
    from paramserver.consensus.storage.accept_loss import SurvivingLog
    from paramserver.consensus.storage.interface import Identity

DESCRIPTION = """\
Accept data loss so that a stopped group can elect a leader again. This is the last resort when a majority of the
group's replicas is forgetful, that is, may have lost acknowledged entries. Entries that no replica of the new majority
has are lost permanently. Without --keep-up-to, the command changes nothing and shows what the replica still has.
"""
EPILOG = """examples:
  paramserver wal accept-loss --data-dir data/1 --group 1
  paramserver wal accept-loss --data-dir data/1 --group 1 --keep-up-to 4711
"""
INDEX_MAX = (1 << 63) - 1
FLAGS = (
    Flag("--data-dir", "a stopped server's data directory", flags.path, metavar="DIR", required=True),
    Flag("--group", "the group that has stopped", group_number, metavar="G", required=True),
    Flag(
        "--keep-up-to",
        "the replica's last index; acknowledged entries above it may be lost",
        flags.integer(0, INDEX_MAX),
        metavar="INDEX",
    ),
)
HINT_STOP = "stop the server with SIGTERM first, and disable automatic restarts"


def run(values: flags.Values, problems: list[str]) -> int:
    flags.raise_problems(problems, "wal accept-loss")
    from paramserver.consensus.storage.errors import IdentityMismatch
    from paramserver.consensus.storage.filesystem import DirectoryLock

    folder = DataFolder(values["data_dir"])
    try:
        lock = DirectoryLock(folder.path)
    except IdentityMismatch as error:
        raise CommandError(escape(error, SENTENCE_MAX), HINT_STOP, code=codes.REFUSED) from None
    except OSError as error:
        cause = f"cannot lock '{escape(folder.path)}': {error.strerror}"
        raise CommandError(cause, "run it as the server's user", code=codes.USAGE) from None
    try:
        found = _held(folder, _identity(folder), values)
    finally:
        lock.release()
    print("\n".join(told(found, folder.path) if values["keep_up_to"] is None else accepted(found)))
    return codes.OK


def _identity(folder: DataFolder) -> Identity:
    from paramserver.consensus.storage.errors import StorageError
    from paramserver.consensus.storage.filesystem import OsFileSystem
    from paramserver.consensus.storage.identity import load_or_create

    owner, trouble = folder.identity()
    if owner is None:
        # The directory's identity could not be read. Stop here, because `load_or_create` could create a new identity.
        raise folder.unreadable(ValueError(trouble))
    try:
        return load_or_create(OsFileSystem(), folder.path, owner.cluster, owner.node).identity()
    except StorageError as error:
        raise folder.unreadable(error) from None


def _held(folder: DataFolder, owner: Identity, values: flags.Values) -> SurvivingLog:
    """Return what the replica's log still holds. With --keep-up-to, also accept the loss."""
    from paramserver.consensus.storage.accept_loss import accept_loss, held
    from paramserver.consensus.storage.errors import LossRefused, NoSuchGroup, StorageError, StorageFailed, StorageFull
    from paramserver.consensus.storage.filesystem import OsFileSystem

    group, index = values["group"], values["keep_up_to"]
    try:
        found = held(folder.filesystem, folder.path, owner, group)
        if index is None:
            return found
    except LossRefused as error:
        code = codes.USAGE if isinstance(error, NoSuchGroup) else codes.REFUSED
        raise CommandError(escape(error, SENTENCE_MAX), "nothing was changed", code=code) from None
    except StorageError as error:
        raise folder.unreadable(error) from None
    try:
        return accept_loss(OsFileSystem(), folder.path, owner, group, index)
    except LossRefused as error:
        hint = f"nothing was changed; to accept this loss, run: {command(folder.path, found)}"
        raise CommandError(escape(error, SENTENCE_MAX), hint, code=codes.REFUSED) from None
    except StorageFull as error:
        raise CommandError(escape(error, SENTENCE_MAX), "free some space, then try again", code=codes.REFUSED) from None
    except StorageFailed as error:
        hint = "the result is unknown: check the disk, then run the command without --keep-up-to"
        raise CommandError(escape(error, SENTENCE_MAX), hint, code=codes.STORAGE) from None


def command(path: str, found: SurvivingLog) -> str:
    where = f"--data-dir {shlex.quote(path)} --group {found.group}"
    return f"paramserver wal accept-loss {where} --keep-up-to {found.last_index}"


def told(found: SurvivingLog, path: str) -> list[str]:
    """Describe what the replica still has, and how to accept the loss."""
    replica = f" (replica {found.replica})" if found.replica else ""
    return [
        f"group {found.group}{replica} in {escape(path, 400)}: FORGETFUL, excluded from votes and commits",
        f"  why         {escape(found.why or 'corruption found at an earlier start', SENTENCE_MAX)}",
        f"  last held   index {found.last_index}, of term {found.last_term}",
        f"  snapshot    {f'up to index {found.snapshot_index}' if found.snapshot_index else 'none'}",
        f"  committed   at least up to index {found.commit}",
        f"  term        {found.term}" + (f", vote for replica {found.vote}" if found.vote else ""),
        "",
        f"If you accept the loss, entries above index {found.last_index} may be lost permanently, unless an intact",
        "replica of the new majority has them. First start every node that may be intact: a majority resynchronizes",
        "this replica automatically. Otherwise stop each forgetful node, run this command on it and compare 'last",
        "held'. The replica with the highest term, then the highest index, is the most complete. Accept the loss there",
        "first, and on only as many replicas as a majority needs:",
        "",
        f"  {command(path, found)}",
    ]


def accepted(found: SurvivingLog) -> list[str]:
    return [
        f"group {found.group} keeps what this replica holds, up to index {found.last_index} of term {found.last_term}",
        "next: start this server and run 'paramserver status'. If the group still has no leader, accept the loss on",
        "the next best replica. Once a majority can vote, it resynchronizes the others automatically",
    ]
