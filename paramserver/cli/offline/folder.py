"""Opens a server's data directory for the commands that read it directly, such as `wal verify`.

This module checks that the path is a data directory, and never writes to it. The commands also work while the
directory's server is running, but then print a warning. Storage modules are imported late, so that commands start
quickly.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from paramserver.cli import codes, flags
from paramserver.cli.codes import CommandError
from paramserver.cli.text import escape

if TYPE_CHECKING:
    from paramserver.consensus.storage.filesystem import ReadOnlyFileSystem
    from paramserver.consensus.storage.interface import Identity

T = TypeVar("T")
IN_USE = "a server is using this directory, so its newest write may look incomplete"
LOOKS_MAX = 3
"""The maximum number of attempts to read a log. An intact log can look corrupt while a server is writing it."""
HINT_RUNNING = "the running server is changing the log: try again, or stop the server first"
HINT = "a node cannot rejoin without its log: replace it as described in docs/operate/disks.md"
DATA_DIR_FLAGS = (
    flags.Flag("DATA_DIR", "a server's data directory", flags.path),
    flags.Flag("--data-dir", "the same as DATA_DIR", flags.path, metavar="DIR"),
)


def data_dir(values: flags.Values, problems: list[str]) -> str:
    """Return the directory that `DATA_DIR_FLAGS` name. Append a problem unless exactly one of them was given."""
    given: list[str] = list(values.set_ones(flag.key for flag in DATA_DIR_FLAGS).values())
    if len(given) > 1:
        problems.append("DATA_DIR and --data-dir: choose one")
    elif not given and not any(one.startswith(("DATA_DIR", "--data-dir")) for one in problems):
        problems.append("DATA_DIR is missing: a server's data directory")
    return given[0] if given else ""


class DataFolder:
    """A read-only view of a data directory. The constructor raises `CommandError` if `path` is not one."""

    def __init__(self, path: str) -> None:
        from paramserver.consensus.storage.filesystem import ReadOnlyFileSystem, in_use

        shown = f"'{escape(path)}'"
        hint = "pass a server's --data-dir"
        try:
            inside = os.listdir(path)
        except FileNotFoundError:
            raise CommandError(f"directory {shown} does not exist", hint, code=codes.USAGE) from None
        except NotADirectoryError:
            raise CommandError(f"{shown} is a file, not a directory", hint, code=codes.USAGE) from None
        except OSError as error:
            raise CommandError(f"{shown}: {error.strerror}", "run it as the server's user", code=codes.USAGE) from None
        if not {"identity", "wal"}.intersection(inside):
            raise CommandError(
                f"{shown} is not a data directory: it has neither an identity nor a log",
                hint,
                code=codes.USAGE,
            )
        self.path = path
        self.wal = os.path.join(path, "wal")
        self.snapshots = os.path.join(path, "snapshots")
        self.filesystem: ReadOnlyFileSystem = ReadOnlyFileSystem()
        self.in_use = in_use(path)

    def identity(self) -> tuple[Identity | None, str]:
        """Read the identity file, which names the directory's node. Return `(identity, "")` or `(None, error)`."""
        from paramserver.consensus.storage.errors import IdentityMismatch, StorageFailed, UnknownFormat
        from paramserver.consensus.storage.identity import read_identity
        from paramserver.consensus.storage.interface import Identity

        try:
            found = read_identity(self.filesystem, self.path)
        except (IdentityMismatch, StorageFailed, UnknownFormat) as error:
            return None, str(error)
        cluster, uuid = (bytes.fromhex(found[name]) for name in ("cluster", "uuid"))
        return Identity(cluster=cluster, node=found["node"], node_uuid=uuid), ""

    def read_with_retries(self, read: Callable[[], T], whole: Callable[[T], bool]) -> T:
        """Call `read` and return its result. `whole(result)` must return True if the result shows an intact log.

        While a server is using the directory, a concurrent write can cause a false error, so the read is retried.
        Raises `CommandError` if the directory cannot be read.
        """
        from paramserver.consensus.storage.errors import StorageError

        for left in reversed(range(LOOKS_MAX)):
            try:
                found = read()
            except StorageError as error:
                if not self.in_use or not left:
                    raise self.unreadable(error) from None
                continue
            if whole(found) or not self.in_use:
                break
        return found

    def unreadable(self, error: Exception) -> CommandError:
        return CommandError(escape(error, 500), HINT_RUNNING if self.in_use else HINT)
