"""Defines `Versions`, which lists, reads, rolls back and deletes the versions of a run from outside its job.

Only the methods that return or write tensors import PyTorch.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

from paramserver.worker.adapters.pytorch.common.connection import OptimizerClient, once_free
from paramserver.worker.api.client import Client
from paramserver.worker.checkpoint.save import Saved
from paramserver.worker.environment import SERVERS
from paramserver.worker.errors import CheckpointError, InvalidArgument
from paramserver.worker.publish.connection import calls_of, connection_of, hold
from paramserver.worker.publish.runs.history import Version
from paramserver.worker.publish.runs.kept import Kept
from paramserver.worker.publish.runs.reader import RunReader, ServerReader
from paramserver.worker.publish.runs.storage import normalized
from paramserver.worker.publish.runs.writer import roll_back, write_bytes
from paramserver.worker.transport.retry import TIMEOUT_S_MAX
from paramserver.worker.types.spec import check_name

T = TypeVar("T")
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
        timeout: float = 600.0,
    ) -> None:
        """Connect to the servers, or read only the files if there is a storage but no servers.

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
        alone = storage is not None and servers is None and not os.environ.get(SERVERS)
        self._connection = None if alone else OptimizerClient(servers, None, timeout)

    @property
    def _client(self) -> Client:
        if self._connection is None:
            raise InvalidArgument(f"only the servers can change run {self._name!r}", "pass their addresses")
        return self._connection.client

    def _call(self, work: Coroutine[Any, Any, T]) -> T:
        if self._connection is None:
            with ThreadPoolExecutor(1) as pool:  # A notebook's thread already has an event loop.
                return pool.submit(asyncio.run, work).result()
        calls = calls_of(self._client)
        return calls.result(calls.start(work, self._timeout, f"a request for run {self._name!r}"))

    def _kept(self) -> Kept:
        if self._connection is None and self._storage is not None:
            return Kept.in_files(self._name, self._storage)
        return self._call(Kept.on_servers(connection_of(self._client), self._name))

    @contextlib.contextmanager
    def _open(self, version: int | str | None) -> Iterator[RunReader]:
        reader = self._call(self._kept().open(version, self._storage))
        with contextlib.ExitStack() as stack:
            if isinstance(reader, ServerReader):
                holding = hold(reader.to, reader.model.model)
                stack.callback(calls_of(self._client).start(holding, TIMEOUT_S_MAX, "holding the version")._job.end)
            yield reader

    def list(self) -> Sequence[Version]:
        """Return the kept versions. A job resumes from the last one.

        Raises:
            NotFound: The run does not exist.
        """
        return self._kept().versions

    def read(self, version: int | str | None = None) -> dict[str, Any]:
        """Return each object's complete state dict under its name, and the keys `step`, `epoch` and `random`.

        Raises:
            Gone: The version is not kept.
            CheckpointError: A file is missing or corrupted.
        """
        from paramserver.worker.adapters.pytorch.run.store import file

        with self._open(version) as reader:
            return {key: one for key, one in file.contents(reader, self._call).items() if key != file.EXTRA}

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

        with self._open(version) as reader:
            return file.save(reader, self._call, Path(path).expanduser(), weights_only=weights_only)

    def load(self, path: File) -> Version:
        """Create the run from a file or directory that `save` wrote, or from a run's file in a backup.

        Raises:
            SpecMismatch: The run already exists.
            CheckpointError: The file is corrupted, or has another origin.
        """
        from paramserver.worker.adapters.pytorch.run.store.saved import read_saved

        to, data = connection_of(self._client), read_saved(Path(path).expanduser()).to_bytes()
        self._call(write_bytes(to, self._name, data, None, self._storage, new=True))
        return self.list()[-1]

    def rollback(self, to: int | str) -> Version:
        """Make the next job resume from an earlier version. Later versions are deleted, unless they are milestones.

        Raises:
            Gone: The version is not kept.
            RankTaken: A job is running.
        """
        context = connection_of(self._client)
        return once_free(lambda: self._call(roll_back(context, self._name, to, self._storage)))

    def delete(self, *, force: bool = False) -> None:
        """Delete the run and its files. With `force`, do so even if a job is running.

        Raises:
            FailedPrecondition: A job is running, or this process may not open the run's storage.
        """
        kept, files = self._kept(), None
        with contextlib.suppress(CheckpointError):  # The files are gone already.
            files = kept.files(self._storage) if kept.history else None
        self._client.delete(self._name, force=force, timeout=self._timeout)
        if files is not None:
            files.remove()

    def close(self) -> None:
        """Disconnect from the servers. This raises no error if they are unreachable."""
        if self._connection is not None:
            self._connection.close()

    def __enter__(self) -> Versions:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
