"""Defines `Versions`, which lists, reads, rolls back and deletes the versions of a run from outside its job.

Only the methods that return or write tensors import PyTorch.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from paramserver.errors import CheckpointError, FailedPrecondition
from paramserver.worker.adapters.pytorch.common.connection import OptimizerClient, once_free
from paramserver.worker.api.client.client import Client
from paramserver.worker.checkpoint.save import Saved
from paramserver.worker.environment import SERVERS
from paramserver.worker.publish.runs import opening
from paramserver.worker.publish.runs.history import Version
from paramserver.worker.publish.runs.lists import default_storage
from paramserver.worker.publish.runs.storage import normalized
from paramserver.worker.publish.runs.store import BlockingCalls
from paramserver.worker.transport.retry import DefaultLimit
from paramserver.worker.types.spec import check_name

_TIMEOUT_S = DefaultLimit(600.0)

File = str | os.PathLike[str]


class Versions:
    """The kept versions of a `Run`. Methods select a version by its step or milestone name, or the newest for None.

    Example:
        ```python
        with paramserver.torch.Versions("gpt", storage="state/runs") as versions:
            net.load_state_dict(versions.read("best")["net"])
        ```
    """

    def __init__(
        self,
        name: str,
        *,
        servers: str | Sequence[str] | Client | None = None,
        storage: File | None = None,
        timeout: float = _TIMEOUT_S,
    ) -> None:
        """Connect to the servers, or use only the files if there is a storage but no servers.

        Args:
            name: The run's name.
            servers: Addresses or a client. None reads `PARAMSERVER_SERVERS`.
            storage: The directory or URL of the run's files. None reads `PARAMSERVER_STORAGE`.
            timeout: Seconds to wait for each request.

        Raises:
            InvalidArgument: An argument is invalid, or there are neither servers nor a storage.
        """
        check_name("name", name)
        self._name, self._timeout, self._storage = name, timeout, None if storage is None else normalized(storage)
        alone = (self._storage or default_storage()) and servers is None and not os.environ.get(SERVERS)
        self._connection = None if alone else OptimizerClient(servers, None, timeout)
        self._calls = BlockingCalls(self._connection.client if self._connection else None, timeout)

    def list(self) -> Sequence[Version]:
        """Return the kept versions. A job resumes from the last one.

        Raises:
            NotFound: The run does not exist.
        """
        with contextlib.suppress(CheckpointError, FailedPrecondition):
            return opening.find_run(self._calls, self._name, self._storage).versions
        # The servers' copy of the list needs no access to the files.
        known = () if self._storage else opening.on_servers(self._calls, self._name).versions
        return known or opening.find_run(self._calls, self._name, self._storage).versions

    def read(self, version: int | str | None = None) -> dict[str, Any]:
        """Return each object's complete state dict under its name, and the keys `step`, `epoch` and `random`.

        Raises:
            Gone: The version is not kept.
            CheckpointError: A file is missing or corrupted.
        """
        from paramserver.worker.adapters.pytorch.run.store import file

        with opening.open_version(self._calls, self._name, version, self._storage) as reader:
            return {key: one for key, one in file.contents(reader, self._calls.call).items() if key != file.EXTRA}

    def save(self, path: File, version: int | str | None = None, *, weights_only: bool = False) -> Saved:
        """Write a version for plain PyTorch, atomically.

        Args:
            path: A .pt or .pth file for `torch.load`, or a new directory for `torch.distributed.checkpoint.load`.
            version: The step or the milestone name.
            weights_only: Write only the state dict of the first module.

        Returns:
            The step, the path and the size.

        Raises:
            Gone: The version is not kept.
            CheckpointError: A file cannot be read or written.
        """
        from paramserver.worker.adapters.pytorch.run.store import file

        with opening.open_version(self._calls, self._name, version, self._storage) as reader:
            return file.save(reader, self._calls.call, Path(path).expanduser(), weights_only=weights_only)

    def load(self, path: File) -> Version:
        """Create the run from a file or directory that `save` wrote, or from a run's file in a backup.

        Raises:
            SpecMismatch: The run already exists.
            CheckpointError: The file is corrupted, or has another origin.
        """
        from paramserver.worker.adapters.pytorch.run.store.saved import read_saved

        data = read_saved(Path(path).expanduser()).to_bytes()
        opening.write_bytes(self._calls, self._name, data, None, self._storage, new=True)
        return self.list()[-1]

    def rollback(self, to: int | str) -> Version:
        """Verify a version, and make the next job resume from it.

        In files, the later versions remain until a job stores a new one, so another rollback can undo this one.

        Raises:
            Gone: The version is not kept.
            CheckpointError: A file of the version is missing or corrupted.
            RankTaken: A job holds the run's lease on the servers.
        """
        return once_free(lambda: opening.roll_back(self._calls, self._name, to, self._storage))

    def remove(self, version: int | str) -> Version:
        """Delete one version of a run in files, even while its job is running or its disk is full.

        A milestone's version stays if it has another name, or if the job resumes from it.

        Raises:
            Gone: The version is not kept.
            FailedPrecondition: The run resumes from that step, or is stored on the servers.
            CheckpointError: A file cannot be deleted.
        """
        return opening.remove_version(self._calls, self._name, version, self._storage)

    def delete(self, *, force: bool = False) -> None:
        """Delete the run and its files. With `force`, do so even if a job is running.

        Raises:
            FailedPrecondition: A job holds the run's lease, or this process may not open the run's storage.
            CheckpointError: The files cannot be found or deleted. With `force`, the servers then forget the run.
        """
        opening.delete_run(self._calls, self._name, self._storage, force=force)

    def close(self) -> None:
        """Disconnect from the servers. This raises no error if they are unreachable."""
        if self._connection is not None:
            self._connection.close()

    def __enter__(self) -> Versions:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
