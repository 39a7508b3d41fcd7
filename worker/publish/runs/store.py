"""Defines how a job stores versions, wherever they go. All methods block.

Rank 0 has the `Store`, and every rank has a `Shares`. To store a version, rank 0 calls `begin`, every rank calls
`write`, and rank 0 calls `commit` and `tidy`. After any failure, rank 0 calls `abandon`.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

from paramserver.worker.concurrency.futures import Future
from paramserver.worker.publish.connection import PublishingContext, calls_of, connection_of
from paramserver.worker.publish.contents import Bytes
from paramserver.worker.publish.runs.history import Version
from paramserver.worker.publish.runs.manifest import Manifest

if TYPE_CHECKING:
    from paramserver.worker.api.client.client import Client

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class BlockingCalls:
    """Runs coroutines for a blocking caller, on the client's event loop if there are servers."""

    client: Client | None
    timeout: float

    @property
    def to(self) -> PublishingContext:
        assert self.client is not None
        return connection_of(self.client)

    def start(self, work: Coroutine[Any, Any, T], timeout: float | None = None) -> Future[T]:
        client = self.client
        assert client is not None
        return calls_of(client).start(
            work, timeout or self.timeout, "a run's request", lambda: client._catalogue.problem
        )

    def call(self, work: Coroutine[Any, Any, T], timeout: float | None = None) -> T:
        if self.client is not None:
            return calls_of(self.client).result(self.start(work, timeout))
        if asyncio._get_running_loop() is None:
            with contextlib.closing(asyncio.new_event_loop()) as loop:
                return loop.run_until_complete(work)
        with ThreadPoolExecutor(1) as pool:  # A notebook's thread already has an event loop.
            return pool.submit(asyncio.run, work).result()


class Store(ABC):
    """The versions of one run."""

    name: str
    keep: int
    versions: tuple[Version, ...]
    head: Version | None
    """The version from which a job resumes. It is the last of `versions`."""
    lineage: str
    """A value that changes when the run is rolled back, or deleted and created again."""
    address: Any = None
    """Plain data, from which `opening.shares_at` creates each rank's `Shares`."""

    @abstractmethod
    def take_over(self) -> None:
        """Make this the only job that can store a version, or raise if `head` is outdated (J2 one-job)."""

    @abstractmethod
    def stored_step(self) -> int:
        """Return the step of the head, or 0. That includes a commit whose response was lost."""

    @abstractmethod
    def begin(self, manifest: Manifest) -> Any:
        """Return the target of an upload, as plain data. The first upload checks that `keep` + 1 versions fit."""

    @abstractmethod
    def commit(
        self,
        target: Any,
        manifest: Manifest,
        names: Sequence[str] = (),
        metric: float | None = None,
        *,
        resumable: bool = True,
    ) -> None:
        """List a complete upload, as the head if it is `resumable`. Raises RankTaken if another job has taken over."""

    @abstractmethod
    def abandon(self, target: Any) -> None:
        """Free a failed upload, unless it may have become a version. This raises no error."""

    def tidy(self) -> None:  # noqa: B027
        """Delete the expired versions. A failure causes only a warning, because the next call tries again."""

    @abstractmethod
    def give_names(self, path: str, names: Sequence[str], metric: float | None, *, promote: bool = False) -> None:
        """Move these milestones to a listed version. With `promote`, it also becomes resumable, and the head."""

    @abstractmethod
    def roll_back(self, which: int | str) -> Version:
        """Verify a version, and make the next job resume from it. Raises Gone."""

    @abstractmethod
    def remove(self, which: int | str) -> Version:
        """Delete one version or milestone. Raises Gone."""

    @abstractmethod
    def close(self) -> None:
        """Release the servers' lease. This raises no error."""


class Shares(ABC):
    """Uploads one rank's share of a version."""

    location: str | None = None
    """The storage, or None for the servers."""
    source: str | None = None
    """The storage under which `opening.open_version` finds exactly this run."""
    senders = sys.maxsize
    """How many ranks may write at once."""

    def is_visible(self) -> bool:
        """Return whether this rank sees what rank 0 has written."""
        return True

    @abstractmethod
    def write(
        self,
        target: Any,
        first_block: int,
        data: Bytes,
        manifest: Manifest | None,
        progress: Callable[[], None] = lambda: None,
    ) -> None:
        """Upload a share. Only rank 0 passes the manifest. `progress` is called whenever a piece has been stored."""
