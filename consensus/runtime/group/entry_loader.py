"""Send append requests to followers, first reading from disk any payloads that are no longer in memory.

Invariants:

* The requests to each follower are sent in their original order.
* Payloads are loaded for at most one request per follower at a time.
* A request is dropped if too many requests are waiting, or if a snapshot or another leader has replaced its entries.
  The consensus core treats this like a lost message, and sends the entries or a snapshot again.

Applied entries leave memory, because the log is several times larger than the state. More frequent snapshots would
multiply disk writes instead, and asynchronous reads inside the core would add states for every peer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from operator import attrgetter

from paramserver.consensus.core.interface import AppendRequest, Entry, GroupId, ReplicaId
from paramserver.consensus.runtime.services import LOADS_THREAD, Services

_stored_bytes = attrgetter("stored_bytes")
WAITING_MAX = 256
"""The maximum number of waiting requests per follower.

The core normally has fewer in flight. It can exceed this limit only by abandoning requests and sending new ones.
"""


class EntryLoader:
    """The sender of one group's append requests."""

    __slots__ = ("_group", "_send", "_services", "_waiting")

    def __init__(self, services: Services, *, group: GroupId, send: Callable[[AppendRequest], None]) -> None:
        self._services = services
        self._group = group
        self._send = send
        self._waiting: dict[ReplicaId, deque[AppendRequest]] = {}
        """For each follower with a disk read in progress, the requests that are queued behind that read."""

    def send(self, request: AppendRequest) -> None:
        waiting = self._waiting.get(request.to)
        if waiting is not None:
            if len(waiting) < WAITING_MAX:
                waiting.append(request)
            else:
                self._services.dropped["too_many_requests_to_load"] += 1
        elif _is_whole(request):
            self._send(request)
        else:
            self._waiting[request.to] = deque()
            self._load(request)

    def _load(self, request: AppendRequest) -> None:
        writer, group = self._services.writer, self._group
        self._services.run(
            LOADS_THREAD, lambda: writer.load(group, request.entries), lambda entries: self._loaded(request, entries)
        )

    def _loaded(self, request: AppendRequest, entries: tuple[Entry, ...] | None) -> None:
        if entries is None:
            self._services.dropped["entries_left_the_log"] += 1
        else:
            self._send(_with(request, entries))
        waiting = self._waiting[request.to]
        while waiting:
            following = waiting.popleft()
            if not _is_whole(following):
                self._load(following)
                return
            self._send(following)
        del self._waiting[request.to]


def _is_whole(request: AppendRequest) -> bool:
    return not any(map(_stored_bytes, request.entries))


def _with(request: AppendRequest, entries: tuple[Entry, ...]) -> AppendRequest:
    return type(request)(
        sender=request.sender,
        to=request.to,
        term=request.term,
        incarnation=request.incarnation,
        previous_index=request.previous_index,
        previous_term=request.previous_term,
        commit=request.commit,
        entries=entries,
    )
