"""Reads and writes the file `directory`, which lets a restarted node find the other nodes.

The file is in the node's data directory, and holds the latest list of nodes and groups from the metadata group. It
consists of the line "paramserver directory 1", a line with the hexadecimal CRC32C of the rest, and a serialized
`Directory`.

The file is replaced atomically and durably (temporary file, fsync, rename, fsync of the parent). A corrupt file raises
an error. Losing the file is safe for consensus: the node merely cannot reach nodes that joined later, until one of them
contacts it.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from paramserver.common.checksum import crc32c
from paramserver.consensus.storage.errors import StorageFailed, StorageFull, UnknownFormat
from paramserver.consensus.storage.interface import FileSystem
from paramserver.consensus.storage.small_files import read_small, replace_small
from paramserver.consensus.storage.wal.segments import NO_SPACE
from paramserver.v1 import paramserver_pb2 as pb

HEAD = b"paramserver directory 1\n"
FILE_BYTES_MAX = 4 << 20
_FILE = "directory"


def load(filesystem: FileSystem, folder: str) -> pb.Directory | None:
    """Return the saved list, or None if there is none yet. Raises `UnknownFormat` or `StorageFailed`."""
    path = f"{folder}/{_FILE}"
    try:
        if not filesystem.exists(path):
            return None
        raw = read_small(filesystem, path, FILE_BYTES_MAX)
    except OSError as error:
        raise StorageFailed(f"reading {path}: {error}") from error
    crc, _, content = raw.removeprefix(HEAD).partition(b"\n")
    if not raw.startswith(HEAD) or crc != f"{crc32c(content):08x}".encode():
        raise UnknownFormat(f"cannot read {path}; delete it, and this node fetches its contents from the other nodes")
    try:
        return pb.Directory.FromString(content)
    except DecodeError:
        raise UnknownFormat(
            f"cannot read {path}; delete it, and this node fetches its contents from the other nodes"
        ) from None


def save(filesystem: FileSystem, folder: str, directory: pb.Directory) -> None:
    """Save the list durably. Raises `StorageFailed`, or `StorageFull`, which leaves the old file intact."""
    content = directory.SerializeToString(deterministic=True)
    path = f"{folder}/{_FILE}"
    try:
        replace_small(filesystem, folder, _FILE, [HEAD, f"{crc32c(content):08x}\n".encode(), content])
    except OSError as error:
        if error.errno in NO_SPACE:
            raise StorageFull(f"no space for {path}: {error}") from error
        raise StorageFailed(f"writing {path}: {error}") from error
