"""Track a group's members as one replica sees them, and the node that hosts each member.

A replica's node is known in one of three ways:

* A replica that was created with the cluster has the same ID as its node.
* If a replica was added later, the configuration records its node.
* A sender that is in no known configuration is assumed to be on the node that its message came from. This happens when
  a lagging replica hears from a leader that joined the group recently.

Each replica maps to exactly one node. The number of mappings learned from messages is limited. Removed members stay in
the map, so that they can be told about their removal.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from paramserver.consensus.core.configuration import members_of
from paramserver.consensus.core.interface import Configuration, NodeId, ReplicaId, Status
from paramserver.consensus.runtime.interface import OnConfiguration

BOOTSTRAP_REPLICAS_MAX = 1 << 16
"""The IDs of replicas created with the cluster are below this value, and all later replica IDs are at or above it."""
PAST_MAX = 1024
"""The maximum number of removed members whose nodes are remembered. The oldest are dropped first."""
STRANGERS_MAX = 64
"""The maximum number of senders whose nodes are known only from their messages. The oldest are dropped first."""


class ReplicaLocations:
    __slots__ = ("_known", "_strangers")

    def __init__(self, given: Mapping[ReplicaId, NodeId], configuration: Configuration) -> None:
        self._known: dict[ReplicaId, NodeId] = dict(given)
        self._strangers: dict[ReplicaId, NodeId] = {}
        self.follow(configuration)

    def follow(self, configuration: Configuration) -> None:
        """Update the map for a new configuration. Removed members are kept, so that they can still be notified."""
        members = members_of(configuration)
        for home in configuration.homes:
            self._known[home.replica] = home.node
        for member in members:
            if member < BOOTSTRAP_REPLICAS_MAX:
                self._known.setdefault(member, member)
        past = [replica for replica in self._known if replica not in members]
        for replica in past[: max(0, len(past) - PAST_MAX)]:
            del self._known[replica]
        for replica in [replica for replica in self._strangers if replica in self._known]:
            del self._strangers[replica]

    def node_of(self, replica: ReplicaId) -> NodeId:
        """Return the node that hosts the replica, or 0 if it is unknown."""
        return self._known.get(replica) or self._strangers.get(replica, 0)

    def replicas_on(self, node: NodeId) -> list[ReplicaId]:
        return [replica for replica, home in self._known.items() if home == node]

    def check_sender(self, replica: ReplicaId, node: NodeId) -> bool:
        """Return whether `node` may send messages for `replica`.

        If the replica is unknown, this accepts the message and records `node` as the replica's location.
        """
        known = self._known.get(replica)
        if known is not None:
            return known == node
        self._strangers.pop(replica, None)
        while len(self._strangers) >= STRANGERS_MAX:
            del self._strangers[next(iter(self._strangers))]
        self._strangers[replica] = node
        return True

    @property
    def known(self) -> Mapping[ReplicaId, NodeId]:
        return self._known


class Members:
    """The group's current configuration. `on_configuration` is called when it changes and when it commits."""

    __slots__ = ("_in_force", "_locations", "_on_configuration", "_others", "configuration")

    def __init__(
        self, configuration: Configuration, locations: ReplicaLocations, on_configuration: OnConfiguration | None
    ) -> None:
        self.configuration = configuration
        """The configuration that is in effect on this replica."""
        self._locations = locations
        self._on_configuration = on_configuration
        self._in_force: tuple[int, bool] | None = None
        """The log index of the last reported configuration, and whether it was committed."""
        self._others: dict[ReplicaId, NodeId] = {}
        """The result of `without` for this configuration. Each heartbeat needs it."""

    def follow(self, status: Status) -> None:
        """Call `on_configuration` if the status shows a new configuration, or that the current one is now committed."""
        configuration, index = status.configuration, status.configuration_index
        if configuration is None:
            return
        in_force = (index, status.commit_index >= index)
        if in_force == self._in_force and configuration == self.configuration:
            return
        self._in_force = in_force
        if configuration != self.configuration:
            self.configuration, self._others = configuration, {}
            self._locations.follow(configuration)
        if self._on_configuration is not None:
            self._on_configuration(configuration, in_force[1])

    def preferred(self, replica: ReplicaId, avoided: Collection[NodeId]) -> ReplicaId:
        """Return the preferred leader, which is the first voter that is not on an avoided node.

        If every voter is on an avoided node, return `replica`.
        """
        voters = self.configuration.voters
        if not avoided:
            return voters[0]
        return next((voter for voter in voters if self._locations.node_of(voter) not in avoided), replica)

    def without(self, replica: ReplicaId) -> Mapping[ReplicaId, NodeId]:
        """Return the node of each member other than `replica`, which must be the same in every call."""
        if not self._others or not all(self._others.values()):  # An unknown node may have become known.
            members = members_of(self.configuration) - {replica}
            self._others = {member: self._locations.node_of(member) for member in sorted(members)}
        return self._others
