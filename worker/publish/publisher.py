"""Publishes weights as whole versions under one name.

    with paramserver.Publisher(client, "policy", dtype="bf16") as publisher:
        publisher.publish(state_dict, version=step)

Checks what the caller gives, and runs the rest on the client's thread. Must not know: how a version gets there.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any

from paramserver.wire.spec import NAME_CHARACTERS_MAX, NonFinite
from paramserver.wire.versions import PARTS, PARTS_MAX, SEPARATOR, may_be_published
from paramserver.worker.arguments import check_version
from paramserver.worker.checkpoint.load import LOAD_TIMEOUT_S
from paramserver.worker.errors import Closed, InvalidArgument
from paramserver.worker.futures import Future
from paramserver.worker.publish.connection import connection_of
from paramserver.worker.publish.contents import Contents, checked, checked_dtype, packed
from paramserver.worker.publish.parts import PartPublishing
from paramserver.worker.publish.publishing import KEEP, KEEP_DELTAS, Keep, Published, Publishing
from paramserver.worker.spec import check_name

if TYPE_CHECKING:
    from paramserver.worker.client import Client

__all__ = ["Published", "Publisher"]

KEEP_MAX = 64
NAME_MAX = NAME_CHARACTERS_MAX - 36
"""Models that hold versions and parts have longer names."""


class Publisher:
    """The only one that publishes under its name, until `close()`. A context manager."""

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
    ) -> None:
        """name: 1 to 164 printable characters without "@"; not that of a model that is trained on the servers.
        dtype: "fp32", "bf16" or "fp16": what floats are rounded to; None: they stay as they are, as integers always do.
        non_finite: REJECT refuses weights that hold NaN or infinity, ALLOW publishes them.
        keep: how many whole versions the servers keep, 1 to 64. Each takes its size on every replica.
        keep_deltas: how many differences between one version and the next they keep, 0 to 64: a reader that has one of
            these versions gets what changed since, if that is less. This process keeps the last version for it.
        keep_bytes: of versions and deltas together; the newest version is always kept. None: no bound.
        part: (number, how many): this process publishes part `number`, from 0, of each version, and others the rest.
        timeout: seconds, for this call; None: the client's.

        Raises RankTaken (there is another publisher; it names it, and when its lease ends), SpecMismatch (a trained
        model has that name), FailedPrecondition (a server is too old; it names the node), InvalidArgument."""
        self._set_up(client, name, dtype, non_finite, Keep(keep, keep_deltas, keep_bytes), part)
        self._calls.result(self._start_open(timeout))

    def _set_up(
        self,
        client: Client,
        name: str,
        dtype: str | None,
        non_finite: NonFinite,
        keep: Keep,
        part: tuple[int, int] | None,
    ) -> None:
        """All but the lease."""
        check_name("name", name)
        if len(name) > NAME_MAX:
            raise InvalidArgument(f"a name of {len(name)} characters", f"expected at most {NAME_MAX}")
        if not may_be_published(name):
            raise InvalidArgument(f"name {name!r}", f"expected one without {SEPARATOR!r}, behind which versions stand")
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
            raise InvalidArgument(f"part {part!r}", f"expected (number from 0, how many parts), at most {PARTS_MAX}")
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
        """Make these weights the newest version. Returns when a majority of the servers has them; readers then get
        them, whole, and until then the version before.

        weights: name -> array of any shape (NumPy, CuPy, or anything with DLPack, such as a PyTorch state dict).
        version: above the newest one. The same version with the same bits, as after DeadlineExceeded, changes nothing.
        timeout: seconds.

        Raises FailedPrecondition (readers have a newer version, or this one with other bits, or another process has
        rolled back since; see `rollback`),
        RankTaken (another publisher took over), NonFinite, InvalidArgument, DeadlineExceeded (it may have been
        published all the same), Closed, Forked."""
        return self._calls.result(self._start_publish(weights, version, timeout))

    def _start_publish(self, weights: Mapping[str, Any], version: int, timeout: float) -> Future[Published]:
        self._check()
        check_version("version", version)
        _check_tensor_names(weights)
        work = self._core.publish(lambda last: packed(weights, self._dtype, self._non_finite, last), version)
        return self._calls.start(work, timeout, f"publishing {self.name!r}", self._why)

    def rollback(self, to: int, *, timeout: float | None = None) -> Published:
        """Make version `to`, which must still be kept, the newest again. Readers are told by a higher epoch; later
        versions go. All parts go back with the first call, and each process has to make one: until then it is refused
        when it publishes. timeout: seconds; None: the client's. Raises Gone (it names those that are kept), RankTaken,
        DeadlineExceeded, Closed, Forked."""
        return self._calls.result(self._start_rollback(to, timeout))

    def _start_rollback(self, to: int, timeout: float | None) -> Future[Published]:
        self._check()
        check_version("to", to)
        return self._calls.start(self._core.roll_back(to), timeout, f"rolling {self.name!r} back", self._why)

    def close(self) -> None:
        """Let another publisher follow at once. What was published stays. A second call does nothing. Raises
        DeadlineExceeded."""
        closing = self._start_close()
        if closing is not None:
            self._calls.result(closing)

    def _start_close(self) -> Future[None] | None:
        """None: there is nothing to do."""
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
            raise Closed(f"the publisher of {self.name!r} is closed", "make another one")


def check_weights(weights: Mapping[str, Any], dtype: str | None) -> None:
    """Refuse what `publish` would, before there is a publisher: its name would be listed, also without versions.
    Raises InvalidArgument, NonFinite."""
    _check_tensor_names(weights)
    checked(weights, dtype, NonFinite.REJECT)


def _check_tensor_names(weights: Mapping[str, Any]) -> None:
    if isinstance(weights, Mapping) and PARTS in weights and not isinstance(weights, Contents):
        raise InvalidArgument(f"tensor {PARTS!r}", "versions in parts keep that name for themselves")


def _is_number(value: object, least: int, most: int) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and least <= value <= most
