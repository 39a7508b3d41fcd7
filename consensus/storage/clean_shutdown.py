"""Whether entries that were acknowledged before they were synced may have been lost (W8 durability).

Under durability `replicated` a server acknowledges entries before it syncs them. They survive the end of the process in
the page cache, but not a crash of the machine. Owns the file `life`, which tells the next start whether the machine
crashed: one line of JSON, one line with its CRC32C. It holds the boot id of the machine while the folder is in use, and
an empty one after a clean shutdown.

Invariants: the boot id is durable before the first entry is acknowledged; the empty one is written only after
everything was synced; if the file names another boot, or can't be read, the machine is taken to have crashed, and every
group that may have acknowledged something gets a durable forgetful mark before the file changes. Must not know: what
the log holds, when it is synced.
"""

from __future__ import annotations

import contextlib
import json

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.storage.errors import StorageFailed, StorageFull, UnknownFormat
from paramserver.consensus.storage.interface import FileSystem, Identity, Recovery
from paramserver.consensus.storage.options import WalOptions
from paramserver.consensus.storage.patience import patient
from paramserver.consensus.storage.small_files import read_small, replace_small
from paramserver.consensus.storage.wal.segments import NO_SPACE
from paramserver.consensus.storage.wal.wal import Wal

FORMAT_VERSION = 1
FILE_BYTES_MAX = 4096
UNKNOWN_BOOT = "unknown"
"""Stands for a boot that can't be read. It differs from every boot, also from another unknown one."""
_FILE = "life"
_DOUBT = "life.doubt"


def open_log(
    filesystem: FileSystem,
    folder: str,
    identity: Identity,
    options: WalOptions | None = None,
    *,
    replicated: bool = False,
) -> tuple[Wal, Recovery]:
    """Open the log in a data folder. `replicated`: the durability from now on; the one before may have been another.
    Raises the errors of `Wal.open`."""
    doubt = possible_loss(filesystem, folder)
    wal, recovery = Wal.open(filesystem, f"{folder}/wal", identity, options, forgotten=doubt)
    _begin(filesystem, folder, replicated=replicated)
    return wal, recovery


def possible_loss(filesystem: FileSystem, folder: str) -> str:
    """Why acknowledged entries may be lost; empty when none can be."""
    if filesystem.exists(f"{folder}/{_DOUBT}"):
        return "the disk failed while acknowledged entries were not synced"
    boot = _read(filesystem, f"{folder}/{_FILE}")
    if boot in ("", patient(filesystem).boot_id()) and boot != UNKNOWN_BOOT:
        return ""  # A clean shutdown, never `replicated`, or only the process died and the page cache has everything.
    return "the machine stopped while acknowledged entries may not have been synced (durability replicated)"


def record(filesystem: FileSystem, folder: str) -> None:
    """Record a clean shutdown: everything is synced, and nothing will be written any more."""
    if filesystem.exists(f"{folder}/{_FILE}"):
        _write(filesystem, folder, "")


def record_failure(filesystem: FileSystem, folder: str) -> None:
    """Record that a write or a sync failed. The record need not be durable: in this boot it can be read in any case,
    and in another one the file `life` tells of the crash. Raises nothing, because the disk is failing anyway."""
    with contextlib.suppress(OSError):
        if filesystem.exists(f"{folder}/{_FILE}"):
            filesystem.open(f"{folder}/{_DOUBT}", create=True).close()


def _begin(filesystem: FileSystem, folder: str, *, replicated: bool) -> None:
    """The forgetful marks are durable, and everything else is synced: write the file for the run that begins now."""
    filesystem = patient(filesystem)
    path, boot = f"{folder}/{_FILE}", filesystem.boot_id()
    try:
        if replicated and _read(filesystem, path) != boot:
            _write(filesystem, folder, boot)
        elif replicated:
            filesystem.sync_directory(folder)  # The process that wrote it may have died before its name was durable.
        elif not replicated and filesystem.exists(path):
            filesystem.unlink(path)
            filesystem.sync_directory(folder)
        if filesystem.exists(f"{folder}/{_DOUBT}"):
            filesystem.unlink(f"{folder}/{_DOUBT}")
            filesystem.sync_directory(folder)
    except OSError as error:
        raise StorageFailed(f"writing {path}: {error}") from error


def _read(filesystem: FileSystem, path: str) -> str:
    """The boot in which the folder was in use; empty after a clean shutdown, or if there is no file; `UNKNOWN_BOOT` if
    the file is damaged."""
    try:
        if not filesystem.exists(path):
            return ""
        raw = read_small(filesystem, path, FILE_BYTES_MAX)
    except OSError as error:
        raise StorageFailed(f"reading {path}: {error}") from error
    line, _, crc = raw.partition(b"\n")
    checksum = crc32c(line + b"\n")
    if crc != f"{checksum:08x}\n".encode():
        return UNKNOWN_BOOT
    content = json.loads(line)
    if content.get("format") != FORMAT_VERSION:
        raise UnknownFormat(f"{path} has format {content.get('format')}; this build knows {FORMAT_VERSION}")
    return str(content["boot"])


def _write(filesystem: FileSystem, folder: str, boot: str) -> None:
    path = f"{folder}/{_FILE}"
    line = json.dumps({"boot": boot, "format": FORMAT_VERSION}, sort_keys=True).encode() + b"\n"
    try:
        replace_small(filesystem, folder, _FILE, [line, f"{crc32c(line):08x}\n".encode()])
    except OSError as error:
        if error.errno in NO_SPACE:
            raise StorageFull(f"no space for {path}") from error
        raise StorageFailed(f"writing {path}: {error}") from error
