"""The public `Publisher`, which publishes weights as atomic versions under one name.

    with paramserver.Publisher(client, "policy", dtype="bf16") as publisher:
        publisher.publish(state_dict, version=step)

This module validates the arguments. The protocol is in `publishing.py`, and runs on the client's background thread.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, cast

from paramserver.common.names import NAME_CHARACTERS_MAX
from paramserver.errors import Closed, InvalidArgument
from paramserver.model.spec import NonFinite
from paramserver.model.versions import PARTS, PARTS_MAX, SEPARATOR, may_be_published, whole_name
from paramserver.worker.api.arguments import check_version
from paramserver.worker.checkpoint.load import LOAD_TIMEOUT_S
from paramserver.worker.cluster.catalogue import PublishedVersion
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.device.caller import Caller
from paramserver.worker.publish.connection import connection_of
from paramserver.worker.publish.contents import NamedTensors, checked, checked_dtype, packed
from paramserver.worker.publish.parts import PartPublishing
from paramserver.worker.publish.publishing import KEEP, KEEP_DELTAS, Published, Publishing, Retention
from paramserver.worker.publish.sharded import gathered, group_for
from paramserver.worker.publish.version_reader import VersionReader
from paramserver.worker.publish.weights import Weights
from paramserver.worker.types.spec import check_name

if TYPE_CHECKING:
    from paramserver.worker.api.client.client import Client

__all__ = ["Published", "Publisher"]

KEEP_MAX = 64
NAME_MAX = NAME_CHARACTERS_MAX - 36
"""The limit leaves room for the suffixes of the internal models that store versions and parts."""


class Publisher:
    """Publishes numbered versions of weights under one name. Readers see each version atomically.

    A publisher holds an exclusive lease on its name until `close()`. Use it as a context manager.

    Example:
        ```python
        with paramserver.Publisher(client, "policy", dtype="bf16") as publisher:
            for step in range(steps):
                train()
                publisher.publish(model.state_dict(), version=step)
        ```
    """

    def __init__(
        self,
        client: Client,
        name: str,
        *,
        dtype: str | None = None,
        non_finite: NonFinite = NonFinite.REJECT,
        keep: int = KEEP,
        keep_deltas: int = KEEP_DELTAS,
        keep_bytes: int | None = None,
        part: tuple[int, int] | None = None,
        timeout: float | None = None,
        process_group: Any = None,
    ) -> None:
        """Take the lease on `name`, and create the name if it does not exist.

        Args:
            client: A connected client.
            name: 1 to 164 printable characters without "@". It must not name a model that is trained on the servers.
            dtype: Round floats to "fp32", "bf16" or "fp16". None keeps their types. Float8, integer and boolean
                tensors never change.
            non_finite: `NonFinite.REJECT` rejects weights that contain NaN or infinity. `NonFinite.ALLOW` accepts them.
            keep: How many versions the servers keep, 1 to 64. Each can take its full size on every replica.
            keep_deltas: How many deltas (differences between consecutive versions) the servers keep, 0 to 64. If a
                reader is at most this many versions behind and the deltas are small enough, it downloads only the
                deltas.
            keep_bytes: A limit on versions and deltas together, or None. The newest version is always kept.
            part: `(index, count)`, if `count` processes each publish some of the tensors. Indexes start at 0.
            timeout: Seconds to wait for the lease request. None uses the client's timeout.
            process_group: A group of `torch.distributed` whose processes all create this publisher and make the same
                calls. The group's first process takes the lease, and gathers an FSDP2 state dict one tensor at a time.

        Raises:
            RankTaken: Another publisher holds the lease. The error names it and reports when its lease expires.
            SpecMismatch: A model that is trained on the servers has this name.
            InvalidArgument: An argument is invalid.
        """
        self._set_up(client, name, dtype, non_finite, Retention(keep, keep_deltas, keep_bytes), part)
        self._group = group_for(process_group)
        self._group.agree("Publisher", {"name": name, "dtype": dtype, "part": part}, timeout)
        self._group.decide(lambda: self._calls.result(self._start_open(timeout)))

    def _set_up(
        self,
        client: Client,
        name: str,
        dtype: str | None,
        non_finite: NonFinite,
        keep: Retention,
        part: tuple[int, int] | None,
    ) -> None:
        """Validate the arguments and initialize the object, without taking the lease."""
        check_name("name", name)
        if len(whole_name(name)) > NAME_MAX:
            raise InvalidArgument(f"the name has {len(name)} characters", f"use at most {NAME_MAX}")
        if not may_be_published(name):
            raise InvalidArgument(f"name {name!r}", f"use a name without {SEPARATOR!r}, which is reserved")
        if not _is_number(keep.versions, 1, KEEP_MAX):
            raise InvalidArgument(f"keep {keep.versions!r}", f"expected 1 to {KEEP_MAX} versions")
        if not _is_number(keep.deltas, 0, KEEP_MAX):
            raise InvalidArgument(f"keep_deltas {keep.deltas!r}", f"expected 0 to {KEEP_MAX}")
        if keep.size is not None:
            check_version("keep_bytes", keep.size)
        if non_finite not in (NonFinite.REJECT, NonFinite.ALLOW):
            raise InvalidArgument(f"non_finite {non_finite!r}", "expected NonFinite.REJECT or NonFinite.ALLOW")
        if part is not None and not (
            isinstance(part, tuple)
            and len(part) == 2
            and _is_number(part[1], 1, PARTS_MAX)
            and _is_number(part[0], 0, part[1] - 1)
        ):
            raise InvalidArgument(f"part {part!r}", f"expected (index, count) with 0 <= index < count <= {PARTS_MAX}")
        self.name = name
        self._dtype = checked_dtype(dtype)
        self._non_finite = non_finite
        self._calls = client._calls
        self._closed = False
        self._calls.check()
        to = connection_of(client)
        self._core = Publishing(to, name, keep) if part is None else PartPublishing(to, name, keep, *part)
        self._why = lambda: self._core.state or to.catalogue.problem

    def _start_open(self, timeout: float | None) -> Future[None]:
        return self._calls.start(self._core.open(), timeout, f"publisher of {self.name!r}", self._why)

    def publish(self, weights: Mapping[str, Any], *, version: int, timeout: float = LOAD_TIMEOUT_S) -> Published:
        """Make `weights` the newest version.

        The call returns when a majority of the servers has the version, including all of its parts. Until then,
        readers get the previous version.

        Args:
            weights: A mapping of names to arrays of any shape: NumPy, CuPy or DLPack, such as a PyTorch state dict.
            version: A number above the newest version. Repeating the newest version with identical weights is safe
                and changes nothing.
            timeout: Seconds to wait.

        Returns:
            The version, with its epoch and digest.

        Raises:
            FailedPrecondition: A higher version exists, this version exists with different weights, or another
                process has rolled back.
            RankTaken: Another publisher has taken over.
            NonFinite: A tensor contains NaN or infinity.
            InvalidArgument: A name or tensor cannot be published.
            DeadlineExceeded: The timeout expired. The version may have been published anyway.
            Closed: The publisher or its client is closed.
            Forked: The client was created before a fork.
        """
        if self._group.size > 1 and len(set(versions := self._group.collect(lambda: repr(version)))) > 1:
            raise InvalidArgument(
                f"the processes publish the versions {', '.join(versions)}", "pass the same version in every process"
            )
        whole = gathered(weights, self._group)
        return self._in_first_process(lambda: self._start_publish(whole, version, timeout))

    def _in_first_process(self, start: Callable[[], Future[Published]]) -> Published:
        return Published(**self._group.decide(lambda: asdict(self._calls.result(start()))))

    def _start_publish(self, weights: Mapping[str, Any], version: int, timeout: float) -> Future[Published]:
        self._check()
        check_version("version", version)
        _check_tensor_names(weights)
        caller, pack = Caller(weights), partial(packed, weights, self._dtype, self._non_finite)
        work = self._core.publish(lambda last: caller.run(lambda: pack(last)), version)
        return self._calls.start(work, timeout, f"publishing {self.name!r}", self._why)

    def rollback(self, to: int, *, timeout: float | None = None) -> Published:
        """Make an earlier version the newest one, and delete all later versions. Readers see a higher epoch.

        If several processes publish parts, the first call rolls back all parts. Each of the other processes must also
        call this method before it can publish again.

        Args:
            to: A version that the servers still keep.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The version that is now the newest.

        Raises:
            Gone: The version is no longer kept. The error lists the versions that are.
            RankTaken: Another publisher has taken over.
            DeadlineExceeded: The timeout expired. The rollback may have happened anyway.
            Closed: The publisher or its client is closed.
            Forked: The client was created before a fork.
        """
        return self._in_first_process(lambda: self._start_rollback(to, timeout))

    def _start_rollback(self, to: int, timeout: float | None) -> Future[Published]:
        self._check()
        check_version("to", to)
        return self._calls.start(self._core.roll_back(to), timeout, f"rolling {self.name!r} back", self._why)

    def close(self) -> None:
        """Release the lease, so that another publisher can start immediately.

        Published versions remain available. A second call does nothing.

        Raises:
            DeadlineExceeded: The servers did not respond. The lease then expires automatically.
        """
        closing = self._start_close() if self._group.leads else None
        if closing is not None:
            self._calls.result(closing)

    def _start_close(self) -> Future[None] | None:
        """Start releasing the lease. Return None if there is nothing to release."""
        if self._closed or self._calls.closed or not self._calls.own_process:
            return None
        self._closed = True
        return self._calls.start(self._core.close(), None, f"closing the publisher of {self.name!r}")

    def __enter__(self) -> Publisher:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _check(self) -> None:
        self._calls.check()
        if self._closed:
            raise Closed(f"the publisher of {self.name!r} is closed", "create a new Publisher")


def discard_parts(client: Client, weights: Publisher) -> None:
    """Discard the versions of parts that `weights` has not published, and end the leases on all parts.

    Raises FailedPrecondition while the leader has never heard from one of the servers.
    """
    discarding = cast(Publishing, weights._core).discard_parts()
    client._calls.result(client._calls.start(discarding, None, f"publisher of {weights.name!r}"))


def read_stored(client: Client, name: str, version: PublishedVersion) -> Weights:
    """Return all tensors of a version, including the training state that a subscriber omits. Raises Gone."""
    reader = VersionReader(connection_of(client), name)
    reading = reader.exactly(version.version, version.digest)
    return client._calls.result(client._calls.start(reading, None, f"pull of {name!r}", reader.why))


def check_weights(weights: Mapping[str, Any], dtype: str | None) -> None:
    """Raise InvalidArgument or NonFinite if `publish` would reject these weights.

    Call this before creating a publisher, because a publisher registers its name even if it publishes nothing.
    """
    _check_tensor_names(weights)
    checked(weights, dtype, NonFinite.REJECT)


def _check_tensor_names(weights: Mapping[str, Any]) -> None:
    if isinstance(weights, Mapping) and PARTS in weights and not isinstance(weights, NamedTensors):
        raise InvalidArgument(f"the tensor name {PARTS!r} is reserved", "rename the tensor")


def _is_number(value: object, least: int, most: int) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and least <= value <= most
