"""Defines and validates a server's configuration.

Validation does not touch the network or the disk. If `NodeConfig.validate` finds no problem, only a port or the disk
can still prevent the server from starting.
"""

from __future__ import annotations

import ipaddress
import os
import socket
from collections.abc import Mapping
from dataclasses import field, replace

from paramserver.common.names import name_problems
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.replica.config import RaftConfig
from paramserver.consensus.runtime.options import RuntimeOptions, default_raft
from paramserver.consensus.storage.options import WalOptions
from paramserver.net.tls import Tls
from paramserver.net.zones import zone_problems
from paramserver.server import defaults
from paramserver.server.calls.limits import Limits
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP, GROUPS_MAX, NODES_MAX, REPLICA_COUNTS
from paramserver.server.shard.options import LeaderOptions

LEASE_MS_MIN, LEASE_MS_MAX = 1_000, 3_600_000
NODE_MAX = 65_535
TOKEN_CHARACTERS_MAX = 256
MACHINE_CHARACTERS_MAX = 253
DURABILITY = defaults.DURABILITY
REPLICATED = "replicated"
SOCKET_PATH_BYTES_MAX = 107
CALLS_MAX = 6144
"""The highest allowed `calls_max`. The rest of gRPC's call limit is reserved for calls between nodes."""
STREAM_WINDOW_BYTES_MAX = 64 << 20
WINDOW_BYTES_MIN = 64 << 10
READER_TIMEOUT_MS_MIN = 10
NUMBER_MAX = 2**40
FOLLOWER_BEHIND_BYTES = 32 << 20
"""A follower learns of commits later than its leader, so it holds more entries that it considers uncommitted. It may
therefore exceed `uncommitted_bytes_max` by this much. The value is twice the amount of data that can be in flight to
the follower.
"""

TOKEN_TRUST_MS_MIN = 30_000
"""The lowest nonzero `token_trust_ms`. It is several times longer than both an election on a busy machine and the
interval between messages from the metadata group's leader.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The configuration of one server. Times are in milliseconds, and sizes are in bytes."""

    node: int = 0
    """This server's number in `members`. With `join_cluster`, the cluster assigns the number."""
    members: Mapping[int, str] = field(default_factory=dict)
    """The host:port of each founding node. The cluster's id derives from this list, so it must be the same on every
    node. It stays unchanged when nodes are added or removed later.
    """
    join: str = ""
    """The host:port of this server, if it joins an existing cluster. It then waits until it is admitted."""
    join_cluster: tuple[str, ...] = ()
    """Addresses or DNS names of a cluster that this server joins automatically, without `node` and `members`. Its own
    address is `join` if that is set, and otherwise `listen`.
    """
    cluster_name: str = ""
    """The cluster's name. The data directory keeps it, and the server joins only a cluster that has it."""
    data_dir: str = ""
    """This node's data directory. It is created if missing, and rejected if it belongs to another node or cluster."""
    token: str = ""
    """A string that distinguishes clusters with the same member list."""
    groups: int = 0
    """The number of data groups over which models are spread, or 0 for one per member. The cluster's id derives from
    it, so it must be the same on every node and cannot change.
    """
    grow_to: int = 0
    """If `groups` is not set, a new cluster gets enough groups for this many servers (`growth.py`)."""
    replicas: int = 0
    """The number of replicas per group, which the cluster records if it has none yet. 0 records nothing."""
    listen: str = ""
    """The host:port to bind. The default is this node's address."""
    peer_listen: str = ""
    """The host:port to bind for traffic between nodes. The default is any free port on the host of `listen`. Peers
    learn the port when they connect.
    """
    lane_listen: str = ""
    """The host:port to bind for workers' data connections (lanes), which carry gradients and weights. The default is
    any free port on the host of `listen`. Workers learn the port from the server, and use gRPC if they cannot reach it.
    """
    metrics_listen: str = ""
    """The host:port to bind for monitoring over HTTP, or empty to disable it."""
    dial: Mapping[str, str] = field(default_factory=dict)
    """Maps another node's public address to the address that this node dials instead, such as a proxy or a tunnel. It
    affects neither the cluster's id nor the addresses that workers receive.
    """
    allow_remote: bool = False
    """Allow binding an address other than loopback without TLS. Anyone who can reach it can read and change all data.
    """
    same_user: bool = False
    """Admit only the processes of the user who runs this server. All addresses must be loopback."""
    tls: Tls | None = None
    """This node's certificate and the cluster's CA. Either all nodes use TLS, or none does."""
    require_tls: bool = False
    """Fail to start if TLS is not configured."""
    fault_injection: str = ""
    """The path of a Unix socket that injects faults into this server's disk, clock, data connections and interpreter.
    It is for system tests only, requires loopback addresses, and is reported in the server's status.
    """
    heartbeat_ms: int = defaults.HEARTBEAT_MS
    election_timeout_ms: int = defaults.ELECTION_TIMEOUT_MS
    """A follower starts an election after it has heard nothing for this long, plus a random delay."""
    prefer_after_ms: int = defaults.PREFER_AFTER_MS
    """Each group prefers the first voter in its configuration as its leader. Once that voter has been healthy for this
    long, the current leader transfers leadership to it. 0 disables the transfer.
    """
    slowdown_max: float = defaults.SLOWDOWN_MAX
    """Training waits for a server that is at most this many times slower than the others. With 1, it never waits."""
    heal_after: int = defaults.HEAL_AFTER
    """The seconds for which a server may lag before its replicas move to other servers. 0 turns healing off."""
    start_closed: bool = False
    """Keep a new cluster closed to workers until it is restored or opened. An existing cluster is not affected."""
    lease_ms: int = defaults.LEASE_MS
    """How long a silent worker keeps its rank."""
    token_trust_ms: int = defaults.TOKEN_TRUST_MS
    """The metadata group's leader regularly sends the list of access tokens to this node. If its messages stop, this
    node cannot know whether a token has been revoked. It keeps accepting the tokens for this long. 0 means forever.
    """
    zone: str = ""
    """This server's location, which lets workers pull from nearby replicas. It may be empty."""
    machine: str = ""
    """A name that is equal for the servers of one machine. The default is the kernel's boot ID."""
    protocol: str = defaults.PROTOCOL
    """The consensus protocol, `raft` or `paxos`. It must be the same on every node and cannot change."""
    durability: str = defaults.DURABILITY
    """When an update is acknowledged. With `fsync`, a majority must have it on disk. With `replicated`, a majority must
    have written it, but a machine that crashes may lose it. Use the same value on every node. If the values differ, the
    cluster guarantees only the durability of the weakest majority that can acknowledge an update.
    """
    segment_bytes: int = defaults.SEGMENT_BYTES
    """The size of one segment of the write-ahead log."""
    volume_bytes: int = 0
    """The space that the log and the snapshots may use, if it is less than the volume reports. 0 means no limit."""
    snapshot_log_bytes_min: int = defaults.SNAPSHOT_LOG_BYTES_MIN
    """No snapshot is taken until the log has grown by this much since the last snapshot."""
    snapshot_log_bytes_max: int = defaults.SNAPSHOT_LOG_BYTES_MAX
    """A group normally takes a snapshot when its log has grown to eight times the size of its state. It takes the
    snapshot earlier once the log has reached this size, provided that the log is three times as large as the state.
    With a value below the default, it need only be as large as the state. This limits how much log a restart reads.
    Unless either limit is below its default, a small state gets a log that is up to four times longer.
    """
    window_blocks: int = defaults.WINDOW_BLOCKS
    """A group sums the gradients of at most this many blocks (slices) of one model at once. A rank that pushes
    gradients for further blocks must wait.
    """
    window_bytes: int = defaults.WINDOW_BYTES
    """The memory for gradients whose sums are still incomplete, across all groups and models of this node."""
    uncommitted_bytes_max: int = defaults.UNCOMMITTED_BYTES_MAX
    """The limit on a group's proposed but uncommitted data. At this limit, the leader waits before it proposes more
    gradient sums. A follower allows FOLLOWER_BEHIND_BYTES more.
    """
    stream_window_bytes: int = defaults.STREAM_WINDOW_BYTES
    """The flow control window of a stream. A high-latency link carries at most this much per round trip."""
    streams_max: int = defaults.STREAMS_MAX
    """The maximum number of push streams on this node."""
    pulls_max: int = defaults.PULLS_MAX
    """The maximum number of concurrent pulls, including pulls that wait for a version."""
    calls_max: int = defaults.CALLS_MAX
    """The maximum number of concurrent calls and streams from clients."""
    connections_max: int = defaults.CONNECTIONS_MAX
    """The maximum number of client connections that are served at once."""
    identity_percent: int = defaults.IDENTITY_PERCENT
    """The share of each of the four limits above that one client may use. A client is identified by its token, or else
    its certificate, or else its host.
    """
    pulls_bytes_max: int = defaults.PULLS_BYTES_MAX
    """The memory for blocks that are being sent to pulls."""
    replies_bytes_max: int = defaults.REPLIES_BYTES_MAX
    """The memory for weights that wait to be sent on push streams."""
    reader_timeout_ms: int = defaults.READER_TIMEOUT_MS
    """A client is disconnected if it reads none of its pending data for this long."""

    @property
    def address(self) -> str:
        """The address at which other nodes and workers reach this node."""
        return self.join or self.members.get(self.node, self.listen if self.join_cluster else "")

    @property
    def bind(self) -> str:
        return self.listen or self.address

    @property
    def peer_bind(self) -> str:
        """The address to bind for peers. Port 0 selects any free port."""
        return self.peer_listen or f"{self.bind.rpartition(':')[0]}:0"

    @property
    def open_to_all(self) -> bool:
        """Whether this node listens without TLS on an address other than loopback. Anyone who can reach that address
        can read and change all data.
        """
        binds = (split_address(bind) for bind in (self.bind, self.peer_listen, self.lane_listen))
        return self.tls is None and any(host is not None and not is_loopback(host[0]) for host in binds)

    @property
    def host_names(self) -> frozenset[str]:
        """The host names of all members and of this machine, in lower case as browsers send them."""
        binds = (split_address(bind) for bind in (*self.members.values(), self.bind, self.metrics_listen))
        return frozenset(name.lower() for name in (socket.gethostname(), *(host[0] for host in binds if host)))

    @property
    def lane_bind(self) -> str:
        """The address to bind for data connections. Port 0 selects any free port."""
        return self.lane_listen or f"{self.bind.rpartition(':')[0]}:0"

    def validate(self) -> list[str]:
        """Return all problems of this configuration, one line each."""
        problems = [*self._identity_problems(), *self._address_problems(), *self._same_user_problems()]
        if not self.data_dir:
            problems.append("data_dir is missing: choose a directory for this node's log and snapshots")
        if not LEASE_MS_MIN <= self.lease_ms <= LEASE_MS_MAX:
            problems.append(f"lease_ms is {self.lease_ms}; expected {LEASE_MS_MIN} to {LEASE_MS_MAX}")
        if self.heal_after < 0:
            problems.append(f"heal_after is {self.heal_after}; expected a number of seconds, or 0 to turn healing off")
        if 0 < self.token_trust_ms < TOKEN_TRUST_MS_MIN:
            problems.append(f"token_trust_ms is {self.token_trust_ms}; expected 0, or at least {TOKEN_TRUST_MS_MIN}")
        problems += self._durability_problems()
        problems += self._flow_problems()
        if self.zone:
            problems += [str(problem) for problem in zone_problems("zone", self.zone)]
        if self.cluster_name:
            problems += [str(problem) for problem in name_problems("cluster_name", self.cluster_name)]
        if len(self.machine) > MACHINE_CHARACTERS_MAX:
            problems.append(f"machine has {len(self.machine)} characters; the limit is {MACHINE_CHARACTERS_MAX}")
        return problems + self._time_problems() + self._size_problems()

    @property
    def patience(self) -> float:
        """The factor that scales timeouts for calls to other nodes. A long election timeout indicates slow links."""
        return max(1.0, self.election_timeout_ms / 1000)

    def runtime_options(self) -> RuntimeOptions:
        usual = RuntimeOptions()
        short_log = self.snapshot_log_bytes_max < usual.snapshot_log_bytes_max
        frequent_snapshots = short_log or self.snapshot_log_bytes_min < usual.snapshot_log_bytes_min
        return RuntimeOptions(
            protocol=self.protocol,
            raft=self._raft(),
            asleep_heartbeat_ms=max(self.heartbeat_ms, min(2 * self.heartbeat_ms, self.election_timeout_ms // 2)),
            tick_ms=max(1, min(usual.tick_ms, self.heartbeat_ms // 2), self.heartbeat_ms // 5),
            stall_ms=max(1, self.election_timeout_ms // 2),
            prefer_after_ms=self.prefer_after_ms,
            storage_stall_ms=self.election_timeout_ms,
            transfer_ms=max(usual.transfer_ms, 3 * self.election_timeout_ms),
            snapshot_log_bytes_min=self.snapshot_log_bytes_min,
            snapshot_log_bytes_max=self.snapshot_log_bytes_max,
            snapshot_log_multiple_min=1 if short_log else usual.snapshot_log_multiple_min,
            snapshot_extra_log_bytes=0 if frequent_snapshots else usual.snapshot_extra_log_bytes,
            slowdown_max=self.slowdown_max,
            volume_bytes=self.volume_bytes,
            priority_groups=frozenset({CATALOGUE_GROUP}),
            applying_bytes_max=4 * self.uncommitted_bytes_max,
        )

    def wal_options(self) -> WalOptions:
        usual = WalOptions()
        return WalOptions(
            segment_bytes=self.segment_bytes, reserve_bytes=min(usual.reserve_bytes, max(0, self.segment_bytes))
        )

    def leader_options(self) -> LeaderOptions:
        return LeaderOptions(
            window_blocks=self.window_blocks, window_bytes=self.window_bytes, streams_max=self.streams_max
        )

    def limits(self) -> Limits:
        usual = Limits()
        return Limits(
            connections_max=self.connections_max,
            identity_percent=self.identity_percent,
            calls_max=self.calls_max,
            streams_max=self.streams_max,
            pulls_max=self.pulls_max,
            pulls_bytes_max=self.pulls_bytes_max,
            replies_bytes_max=self.replies_bytes_max,
            stream_replies_bytes_max=min(usual.stream_replies_bytes_max, self.replies_bytes_max),
            reader_timeout_ms=self.reader_timeout_ms,
            reader_patience_ms=min(usual.reader_patience_ms, self.reader_timeout_ms),
        )

    def _raft(self) -> RaftConfig:
        usual = default_raft()
        # The random election delays scale with the timeout, so that split votes stay equally rare in a slow cluster.
        scale = self.election_timeout_ms / usual.election_timeout_ms
        return replace(
            usual,
            heartbeat_ms=self.heartbeat_ms,
            election_timeout_ms=self.election_timeout_ms,
            first_election_delay_ms=1500,
            election_spread_ms=max(1, round(usual.election_spread_ms * scale)),
            place_delay_ms=max(1, round(usual.place_delay_ms * scale)),
            recover_after_ms=max(1, round(usual.recover_after_ms * scale)),
            # When one replica starts an election on a slow link, a second replica hears of it only after one and a half
            # round trips. The second replica must wait at least that long before it starts its own election. Otherwise,
            # the two would keep splitting the vote.
            hint_delay_ms=max(usual.hint_delay_ms, (self.election_timeout_ms - usual.election_timeout_ms) // 2),
            uncommitted_bytes_max=self.uncommitted_bytes_max,
            follower_bytes_max=self.uncommitted_bytes_max + FOLLOWER_BEHIND_BYTES,
        )

    def _identity_problems(self) -> list[str]:
        problems = self._joining_problems() if self.join_cluster else self._member_problems()
        if not 0 <= self.groups <= GROUPS_MAX:
            problems.append(f"groups is {self.groups}; expected 1 to {GROUPS_MAX}, or 0 for one per member")
        if self.replicas not in (0, *REPLICA_COUNTS):
            problems.append(f"replicas is {self.replicas}; expected {' or '.join(map(str, REPLICA_COUNTS))}")
        if len(self.token) > TOKEN_CHARACTERS_MAX:
            problems.append(f"token has {len(self.token)} characters; the limit is {TOKEN_CHARACTERS_MAX}")
        return problems

    def _joining_problems(self) -> list[str]:
        problems = []
        if self.node or self.members:
            problems.append("join_cluster replaces --node and --members; remove them, because the cluster assigns both")
        if not self.bind:
            problems.append("join_cluster needs --listen with this server's own address")
        return problems

    def _member_problems(self) -> list[str]:
        problems = []
        if not 1 <= self.node <= NODE_MAX:
            problems.append(f"node is {self.node}; expected 1 to {NODE_MAX}")
        elif self.members and self.node not in self.members and not self.join:
            known = ", ".join(str(node) for node in sorted(self.members))
            problems.append(
                f"node {self.node} is not in members, which lists {known}; a server that joins later needs --join "
                "with its own address"
            )
        if not self.members:
            problems.append("members is missing: 1=host:port,2=host:port,..., the same list on every node")
        elif len(self.members) > NODES_MAX:
            problems.append(f"members has {len(self.members)} nodes; the limit is {NODES_MAX}")
        odd = [node for node in self.members if not 1 <= node <= NODE_MAX]
        problems += [f"node {node} in members: expected 1 to {NODE_MAX}" for node in odd]
        return problems

    def _address_problems(self) -> list[str]:
        problems = []
        named = [(f"address of node {node}", address) for node, address in sorted(self.members.items())]
        named += [("dial", address) for pair in sorted(self.dial.items()) for address in pair]
        named += [("join_cluster", address) for address in self.join_cluster]
        if self.listen:
            named.append(("listen", self.listen))
        if self.peer_listen:
            named.append(("peer_listen", self.peer_listen))
        if self.lane_listen:
            named.append(("lane_listen", self.lane_listen))
        if self.metrics_listen:
            named.append(("metrics_listen", self.metrics_listen))
        if self.join:
            named.append(("join", self.join))
        for what, address in named:
            if split_address(address) is None:
                problems.append(f"{what} is {address!r}; expected host:port with a port from 1 to 65535")
        if len(set(self.members.values())) != len(self.members):
            problems.append("members: two nodes have the same address")
        taken = [node for node, address in self.members.items() if address == self.join and node != self.node]
        if taken:
            problems.append(f"join is {self.join}, which is the address of node {taken[0]} in members")
        for bind in (self.bind, self.peer_listen, self.lane_listen):
            host = split_address(bind)
            if self.fault_injection and bind and (host is None or not is_loopback(host[0])):
                problems.append(
                    f"fault_injection is only for tests on one machine, and {bind} is not loopback; remove the flag"
                )
        if len(os.fsencode(self.fault_injection)) > SOCKET_PATH_BYTES_MAX:
            problems.append(
                f"fault_injection is {len(os.fsencode(self.fault_injection))} bytes long; the limit for a socket "
                f"path is {SOCKET_PATH_BYTES_MAX}"
            )
        for bind in (self.bind, self.peer_listen, self.lane_listen, self.metrics_listen):
            host = split_address(bind)
            secured = bind != self.metrics_listen and (self.tls is not None or self.require_tls)
            if host is None or is_loopback(host[0]) or self.allow_remote or secured:
                continue
            problems.append(
                f"{bind} is not loopback, and traffic would be neither encrypted nor authenticated; use TLS "
                "(paramserver certs create; it does not cover metrics_listen), or pass --allow-remote on a trusted "
                "network"
            )
        if self.require_tls and self.tls is None:
            problems.append("require_tls needs certificates: set tls_ca, tls_cert and tls_key")
        return problems

    def _same_user_problems(self) -> list[str]:
        binds = (self.bind, self.peer_listen, self.lane_listen, self.metrics_listen) if self.same_user else ()
        return [
            f"same_user admits only processes of this machine, and {bind} is not loopback; change one of the two"
            for bind in binds
            if (host := split_address(bind)) is not None and not is_loopback(host[0])
        ]

    def _time_problems(self) -> list[str]:
        if self.heartbeat_ms < 1 or self.election_timeout_ms < 1:
            return ["heartbeat_ms and election_timeout_ms must be at least 1"]
        if self.heartbeat_ms >= self.election_timeout_ms:
            times = f"heartbeat_ms ({self.heartbeat_ms}) must be below election_timeout_ms ({self.election_timeout_ms})"
            return [f"{times}: several heartbeats should fit into one timeout"]
        return self.runtime_options().validate()

    def _durability_problems(self) -> list[str]:
        if self.durability in (DURABILITY, REPLICATED):
            return []
        return [f"durability is {self.durability!r}; expected {DURABILITY!r} or {REPLICATED!r}"]

    def _flow_problems(self) -> list[str]:
        least = dict.fromkeys(("window_bytes", "uncommitted_bytes_max", "stream_window_bytes"), WINDOW_BYTES_MIN)
        least |= dict.fromkeys(("pulls_bytes_max", "replies_bytes_max"), WINDOW_BYTES_MIN)
        least |= dict.fromkeys(("window_blocks", "streams_max", "pulls_max", "calls_max", "connections_max"), 1)
        least |= {"reader_timeout_ms": READER_TIMEOUT_MS_MIN, "snapshot_log_bytes_max": WINDOW_BYTES_MIN}
        least["identity_percent"] = 1
        most = {"stream_window_bytes": STREAM_WINDOW_BYTES_MAX, "calls_max": CALLS_MAX, "identity_percent": 100}
        problems = []
        for name, low in least.items():
            value, high = getattr(self, name), most.get(name, NUMBER_MAX)
            if not low <= value <= high:
                problems.append(f"{name} is {value}; expected {low} to {high}")
        return problems

    def _size_problems(self) -> list[str]:
        try:
            self.wal_options().validate()
        except ValueError as error:
            # Remove the part of the message about `reserve_bytes`. Users cannot set that option, because it is derived
            # from `segment_bytes`.
            return [str(error).partition("; reserve_bytes")[0]]
        return []


def split_address(address: str) -> tuple[str, int] | None:
    """Return (host, port), or None if `address` is invalid."""
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
        return None
    if any(c.isspace() or not c.isprintable() or c in "/\\" for c in host):
        return None
    if ":" in host and not (host.startswith("[") and host.endswith("]")):
        return None
    return host, int(port)


def is_loopback(host: str) -> bool:
    name = host.strip("[]").lower().removesuffix(".")
    if name == "localhost":
        return True
    try:
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        pass
    try:
        return socket.inet_aton(name)[0] == 127  # This accepts short forms such as 127.1.
    except OSError:
        return False
