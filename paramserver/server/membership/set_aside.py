"""Moves the contents of a data directory that its cluster has excluded into a subdirectory. Nothing is deleted.

The subdirectory is named after the directory's id, and is itself a complete data directory. Its existence records the
decision: after a crash, the next start finishes the move before it opens the log. The identity file is replaced last.
"""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.storage.errors import StorageFailed
from paramserver.consensus.storage.identity import FILE_BYTES_MAX, UUID_BYTES, NodeIdentity
from paramserver.consensus.storage.interface import FileSystem
from paramserver.consensus.storage.small_files import read_small, replace_small
from paramserver.server.catalogue.placement.facts import Founding

CONTENTS = ("wal", "snapshots", "directory", "life", "life.doubt")
"""Everything that a server stores, except its identity. Other programs' files stay where they are."""


class Excluded(Exception):
    """The cluster will never accept this data directory again. `founding` identifies the cluster to wait for."""

    def __init__(self, cause: str, founding: Founding) -> None:
        super().__init__(cause)
        self.founding = founding


def place_of(directory: str, identity: NodeIdentity) -> str:
    return f"{directory}/former-{identity.uuid.hex()[:12]}"


def is_unfinished(filesystem: FileSystem, directory: str, identity: NodeIdentity) -> bool:
    return filesystem.exists(place_of(directory, identity))


def set_aside(
    filesystem: FileSystem,
    directory: str,
    identity: NodeIdentity,
    founding: Founding,
    random_bytes: Callable[[int], bytes],
) -> NodeIdentity:
    """Move the contents, and return the identity of the empty directory. The log must be closed."""
    place = place_of(directory, identity)
    try:
        filesystem.mkdir(place)
        filesystem.sync_directory(directory)
        replace_small(filesystem, place, "identity", [read_small(filesystem, f"{directory}/identity", FILE_BYTES_MAX)])
        for name in CONTENTS:
            if filesystem.exists(f"{directory}/{name}"):
                filesystem.rename(f"{directory}/{name}", f"{place}/{name}")
        filesystem.sync_directory(place)
        filesystem.sync_directory(directory)
    except OSError as error:
        raise StorageFailed(f"moving the excluded data directory to {place}: {error}") from error
    return identity.succeed(random_bytes(UUID_BYTES), founding.id, founding.time_ms)
