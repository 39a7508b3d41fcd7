"""Rejects the arguments and models with which `Model.stream` could not count every event once."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.model.spec import Mode
from paramserver.wire.offsets import Progress
from paramserver.worker.api.model.handle import Handle
from paramserver.worker.api.streams.stored import RESET
from paramserver.worker.environment import RANKS, rank_from_environment

WAIT_S_MAX = 3600
ASP_RANKS = 64
"""The ranks of an ASP model that was created without `ranks=`."""


def check_options(source: object, batch_size: int, max_wait: float, start: str) -> None:
    if start not in ("earliest", "latest"):
        raise InvalidArgument(f"start={start!r}", "expected 'earliest' or 'latest'")
    if not all(hasattr(source, name) for name in ("name", "partitions", "read", "close")):
        raise InvalidArgument(f"source: {source!r}", "expected a paramserver.FileSource, KafkaSource or other Source")
    if not isinstance(name := getattr(source, "name", None), str) or not name:
        raise InvalidArgument(f"the source has the name {name!r}", "expected a string that is not empty")
    if type(batch_size) is not int or batch_size < 1:
        raise InvalidArgument(f"batch_size={batch_size!r}", "expected a positive integer")
    if isinstance(max_wait, bool) or not isinstance(max_wait, int | float) or not 0 < max_wait <= WAIT_S_MAX:
        raise InvalidArgument(f"max_wait={max_wait!r}", f"expected seconds, above 0 and at most {WAIT_S_MAX}")


def check_source(model: str, stored: Progress, name: str, kind: str) -> None:
    """Reject a source to which the stored offsets do not apply."""
    if stored.source not in ("", name):
        cause = f"model {model!r} has the offsets of source {stored.source!r}, not {name!r}"
        raise FailedPrecondition(cause, f"give a moved source its old name; to replace the source, {RESET}")
    if stored.kind not in ("", kind):
        cause = f"model {model!r} has the offsets of the {stored.kind} source {name!r}, not of a {kind} source"
        raise FailedPrecondition(cause, f"to replace the source, {RESET}")


def check_partitions(source: str, ranges: Mapping[Any, Any]) -> None:
    """Reject a list of partitions that a position could not store."""
    for partition, kept in ranges.items():
        if type(partition) not in (int, str) or not isinstance(kept, range) or kept.start < 0:
            cause = f"source {source!r} lists the partition {partition!r} with {kept!r}"
            raise InvalidArgument(cause, "expected a Python int or str, with a range of offsets that are not negative")


def check_advance(name: str, start: int | None, offset: int, events: int) -> None:
    """Reject a read after which a restart would repeat its events."""
    if start is None or offset < start + events:
        cause = f"{name} was read from offset {start}, and returned {events} events and the offset {offset}"
        raise InvalidArgument(cause, "a source must return the offset after its last event, for requested partitions")


def check_ranks(handle: Handle) -> int:
    """Return the handle's rank. Raises FailedPrecondition unless every partition will have a worker."""
    spec, rank = handle.engine.model.spec, handle.engine.rank
    if spec.mode in (Mode.ELASTIC, Mode.ROUNDS):
        cause = f"model {handle.name!r} continues without a lost worker, so it cannot count each event once"
        raise FailedPrecondition(cause, "use mode=paramserver.asp(), ssp() or bsp() with fixed ranks")
    if rank is None:
        raise FailedPrecondition(f"model {handle.name!r} was opened without a rank", "open it with rank=...")
    # The other modes wait for a missing rank. ASP would silently leave its partitions unread.
    workers = rank_from_environment(rank, None)[1]
    is_known = any(map(os.environ.get, RANKS)) or spec.ranks == ASP_RANKS
    if spec.mode is Mode.ASP and is_known and workers < spec.ranks:
        raise FailedPrecondition(
            f"model {handle.name!r} divides the partitions among {spec.ranks} ranks, but WORLD_SIZE is {workers}",
            "open it with ranks=N and change=paramserver.Change(ranks=N), where N is the number of workers",
        )
    return rank
