"""Detect whether a machine crash may have lost entries that were acknowledged but not yet synced (W8 durability).

With `--durability replicated`, a server acknowledges entries before it syncs them. If only the process dies, the
entries survive in the page cache. If the machine crashes, they may be lost.

The file `life` in the data directory lets the next start distinguish the two cases. It has one line of JSON and one
line with the CRC32C of that JSON. It holds the kernel's boot ID while a server runs, and an empty ID after a clean
shutdown.

For example, a server starts during boot A, writes A to the file, and is killed. If it restarts during boot A, the page
cache still has every entry. If it restarts during boot B, entries may be missing. Its replicas are then marked
*forgetful*, which means that they do not vote until a leader has resynchronized them.

Invariants:

* The boot ID is durable before the first entry is acknowledged.
* The empty ID is written only after everything has been synced.
* If the file is corrupt or holds the ID of another boot, the server assumes a machine crash. It then durably marks
  every group that may have acknowledged an entry as forgetful, and only afterwards updates the file.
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
from paramserver.consensus.storage.wal.recovery import CountRead, uncounted
from paramserver.consensus.storage.wal.segments import NO_SPACE
from paramserver.consensus.storage.wal.wal import Wal

FORMAT_VERSION = 1
FILE_BYTES_MAX = 4096
UNKNOWN_BOOT = "unknown"
"""The placeholder for a boot ID that cannot be read. It never matches any boot ID, including another unknown one."""
_FILE = "life"
_DOUBT = "life.doubt"


def open_log(
    filesystem: FileSystem,
    folder: str,
    identity: Identity,
    options: WalOptions | None = None,
    *,
    replicated: bool = False,
    count_read: CountRead = uncounted,
) -> tuple[Wal, Recovery]:
    """Open the log in a data directory, and mark its groups as forgetful if acknowledged entries may be lost.

    `replicated` is the durability mode of this run, which may differ from that of the previous run. Raises the same
    errors as `Wal.open`.
    """
    doubt = possible_loss(filesystem, folder)
    wal, recovery = Wal.open(filesystem, f"{folder}/wal", identity, options, forgotten=doubt, count_read=count_read)
    _begin(filesystem, folder, replicated=replicated)
    return wal, recovery


def possible_loss(filesystem: FileSystem, folder: str) -> str:
    """Return the reason why acknowledged entries may be lost, or an empty string if no loss is possible."""
    if filesystem.exists(f"{folder}/{_DOUBT}"):
        return "the disk failed while acknowledged entries were not synced"
    boot = _read(filesystem, f"{folder}/{_FILE}")
    if boot in ("", patient(filesystem).boot_id()) and boot != UNKNOWN_BOOT:
        # Either the shutdown was clean, or the last run synced before acknowledging, or only the process died.
        return ""
    return "the machine stopped while acknowledged entries may not have been synced (durability replicated)"


def record(filesystem: FileSystem, folder: str) -> None:
    """Record a clean shutdown. The caller must have synced everything, and must not write afterwards."""
    if filesystem.exists(f"{folder}/{_FILE}"):
        _write(filesystem, folder, "")


def record_failure(filesystem: FileSystem, folder: str) -> None:
    """Record that a write or sync failed, by creating the file `life.doubt`.

    Errors are ignored, because the disk is already failing. The new file does not need to be durable, because the page
    cache keeps it until the machine reboots. After a reboot, the next start assumes a loss anyway, because `life` holds
    the ID of an earlier boot.
    """
    with contextlib.suppress(OSError):
        if filesystem.exists(f"{folder}/{_FILE}"):
            filesystem.open(f"{folder}/{_DOUBT}", create=True).close()


def _begin(filesystem: FileSystem, folder: str, *, replicated: bool) -> None:
    """Update `life` for the run that is starting. The log and its forgetful marks must already be durable."""
    filesystem = patient(filesystem)
    path, boot = f"{folder}/{_FILE}", filesystem.boot_id()
    try:
        if replicated and _read(filesystem, path) != boot:
            _write(filesystem, folder, boot)
        elif replicated:
            # The previous process may have died after renaming the file but before syncing the directory.
            filesystem.sync_directory(folder)
        elif not replicated and filesystem.exists(path):
            filesystem.unlink(path)
            filesystem.sync_directory(folder)
        if filesystem.exists(f"{folder}/{_DOUBT}"):
            filesystem.unlink(f"{folder}/{_DOUBT}")
            filesystem.sync_directory(folder)
    except OSError as error:
        raise StorageFailed(f"writing {path}: {error}") from error


def _read(filesystem: FileSystem, path: str) -> str:
    """Return the stored boot ID.

    The result is empty after a clean shutdown or if the file does not exist. It is `UNKNOWN_BOOT` if the file is
    corrupt.
    """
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
        raise UnknownFormat(f"{path} has format {content.get('format')}; this build supports {FORMAT_VERSION}")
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
