"""The `Watch` service, which tells workers when this node becomes a Raft group's leader (C7 announced-leaders).

Each worker subscribes with one stream. It immediately receives the groups that this node leads, and then an
announcement whenever this node becomes a leader. A leader is announced only after it has applied the no-op entry of its
term. For a slow subscriber, only the newest announcement per group is kept.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence

import grpc

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, ReplicaId
from paramserver.consensus.runtime.interface import Applied, GroupListener
from paramserver.server.calls.admission import Quota
from paramserver.server.calls.handlers import Context, MethodHandlers
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.methods import Method


@dataclass(frozen=True, slots=True)
class LeadershipNotice:
    """Announces that this node leads `group` in `term` and is ready to serve it."""

    group: GroupId
    term: int


class WatchStream:
    def __init__(self) -> None:
        self.pending: dict[GroupId, LeadershipNotice] = {}
        self.directory = 0
        """The directory version to announce next, or 0 if none is pending. The directory is the cluster's list of nodes
        and group members.
        """
        self.wake = asyncio.Event()

    def put(self, leads: LeadershipNotice) -> None:
        self.pending[leads.group] = leads
        self.wake.set()

    def put_directory(self, version: int) -> None:
        self.directory = version
        self.wake.set()


class LeadershipBoard:
    """The groups that this node leads, and the subscribers. `LeadershipListener` calls `leading` and `deposed`."""

    def __init__(self) -> None:
        self._leads: dict[GroupId, LeadershipNotice] = {}
        self.leaderships: Counter[GroupId] = Counter()
        """How many times this node has become the leader of each group."""
        self._directory = 0
        self._subscribers: dict[WatchStream, None] = {}
        """The subscribers, in the order in which they subscribed."""

    def leading(self, group: GroupId, term: int) -> None:
        self.leaderships[group] += 1
        leads = LeadershipNotice(group, term)
        self._leads[group] = leads
        for subscriber in self._subscribers:
            subscriber.put(leads)

    def deposed(self, group: GroupId) -> None:
        self._leads.pop(group, None)

    def directory(self, version: int) -> None:
        """Notify the subscribers that nodes or members have changed, so that they fetch the cluster's description."""
        if version > self._directory:
            self._directory = version
            for subscriber in self._subscribers:
                subscriber.put_directory(version)

    def subscribe(self) -> WatchStream:
        subscriber = WatchStream()
        for leads in self._leads.values():
            subscriber.put(leads)
        if self._directory:
            subscriber.put_directory(self._directory)
        self._subscribers[subscriber] = None
        return subscriber

    def unsubscribe(self, subscriber: WatchStream) -> None:
        self._subscribers.pop(subscriber, None)

    def __len__(self) -> int:
        return len(self._subscribers)


class LeadershipListener:
    """A group listener that records leadership changes on the board, and forwards every call to `owner`."""

    def __init__(self, group: GroupId, owner: GroupListener, board: LeadershipBoard) -> None:
        self._group = group
        self._owner = owner
        self._board = board

    def leading(self, term: int) -> None:
        self._owner.leading(term)
        self._board.leading(self._group, term)

    def deposed(self, term: int) -> None:
        self._board.deposed(self._group)
        self._owner.deposed(term)

    def leader_changed(self, leader: ReplicaId, term: int) -> None:
        self._owner.leader_changed(leader, term)

    def applied(self, batch: Sequence[Applied]) -> None:
        self._owner.applied(batch)

    def restored(self, index: int) -> None:
        self._owner.restored(index)

    def handing_over(self, to: ReplicaId) -> None:
        self._owner.handing_over(to)

    def drained(self) -> bool:
        return self._owner.drained()

    def note(self) -> bytes:
        return self._owner.note()

    def noted(self, replica: ReplicaId, note: bytes) -> None:
        self._owner.noted(replica, note)


class WatchService:
    """Serves `Announcements`. `places` limits the number of concurrent streams."""

    def __init__(
        self, board: LeadershipBoard, places: Quota, *, node: int, address: str, cluster: bytes, zone: str = ""
    ) -> None:
        self._board = board
        self._places = places
        self._node = node
        self._address = address
        self._cluster = cluster
        self._zone = zone

    def handlers(self, calls: MethodHandlers) -> grpc.GenericRpcHandler:
        methods = {Method.ANNOUNCEMENTS: self._announcements}
        return calls.service(methods)

    async def _announcements(self, request: pb.AnnouncementsRequest, context: Context) -> None:
        if request.cluster and request.cluster != self._cluster:
            raise Refusal(Reason.WRONG_CLUSTER, "the request is for another cluster", field="cluster")
        with self._places.one():
            await self._announce(context)

    async def _announce(self, context: Context) -> None:
        subscriber = self._board.subscribe()
        try:
            # The headers tell the client that the stream is open, even if this node leads nothing.
            await context.send_initial_metadata(())
            if self._zone:
                label = pb.Announcement(node=self._node, address=self._address, zone=self._zone)
                await context.write(label.SerializeToString())
            while True:
                await subscriber.wake.wait()
                subscriber.wake.clear()
                pending, subscriber.pending = subscriber.pending, {}
                directory, subscriber.directory = subscriber.directory, 0
                if directory:
                    news = pb.Announcement(node=self._node, address=self._address, directory=directory)
                    await context.write(news.SerializeToString())
                for leads in pending.values():
                    announcement = pb.Announcement(
                        group=leads.group, term=leads.term, node=self._node, address=self._address
                    )
                    await context.write(announcement.SerializeToString())
        finally:
            self._board.unsubscribe(subscriber)
