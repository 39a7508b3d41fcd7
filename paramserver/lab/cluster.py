"""Runs the server and worker processes of a local cluster, for tests, demos and benchmarks.

    with Cluster() as cluster:
        worker = cluster.start_worker(WorkerOptions(rank=0, ranks=1, steps=100))
        cluster.kill(cluster.leader_of(1))
        worker.wait(30)

The cluster manages directories, ports and command lines. It never sleeps for a fixed time: every wait is for a server's
`ready` line or for a condition with a deadline. All processes are killed and reaped, no matter how the caller exits.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TypeVar

from paramserver.admin import status as snapshots
from paramserver.admin.requests import Admin
from paramserver.lab.faults import NodeFaults
from paramserver.lab.host_links import HostLinks
from paramserver.lab.hosts import Hosts
from paramserver.lab.lines import SocketFolder
from paramserver.lab.links.control import Links
from paramserver.net import same_user
from paramserver.processes.child import Child, completed
from paramserver.processes.errors import DeadlinePassed, ProcessError
from paramserver.processes.patience import Patience
from paramserver.processes.ports import ReservedPorts
from paramserver.server.fault_injection import volume

T = TypeVar("T")

READY_TIMEOUT_S = 60.0
WAIT_TIMEOUT_S = 30.0
POLL_S = 0.01
SLOW_POLL_S = 0.1
CATALOGUE_GROUP = 0
WAITING = "waiting to be admitted"
"""The text that a server started with --join prints until it is admitted."""
SPARE_NODES = 2
"""How many new nodes can join a cluster that uses the fault-injecting proxy. The number is fixed, because the proxy
must know all addresses when it starts.
"""


@dataclass(frozen=True, slots=True)
class ServerOptions:
    """The options for all servers of a cluster.

    `flags` are appended to each command line, and `zones` maps nodes to zone labels. `metrics` starts the servers with
    `--metrics-listen` on `Cluster.metrics_addresses`.

    `disk_mb_per_s` has the write rates of the disks of nodes 1, 2 and so on, and further nodes get the last rate.
    `disk_mb` is the capacity of each disk. Both turn on `--fault-injection`, and 0 means unlimited.

    `replicas` is the number of replicas per group, or 0 for the default.

    `private` admits only this user's processes to the servers and the proxy. Every command must set it, because its
    cluster may hold the user's models. Other users cannot reach the servers in network namespaces anyway.
    """

    token: str = ""
    replicas: int = 0
    flags: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    zones: Mapping[int, str] = field(default_factory=dict)
    metrics: bool = False
    private: bool = False
    disk_mb_per_s: tuple[float, ...] = ()
    disk_mb: int = 0
    ready_timeout_s: float = READY_TIMEOUT_S


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions:
    """The options of one `paramserver worker` process. None selects that command's default."""

    rank: int
    ranks: int
    steps: int | None = None
    model_name: str | None = None
    batch: int | None = None
    seed: int | None = None
    optimizer: str | None = None
    device: str | None = None
    flags: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)


class WorkerProcess(Child):
    """A worker process. After a restart it uses the same session file, and therefore gets its rank back."""

    def __init__(
        self, options: WorkerOptions, command: Sequence[str], folder: Path, environment: Mapping[str, str]
    ) -> None:
        super().__init__(
            f"worker {options.rank}", command, folder / f"worker-{options.rank}.log", environment=environment
        )
        self.options = options
        self.record = record_file(folder, options.rank)


def record_file(folder: Path, rank: int) -> Path:
    return folder / f"worker-{rank}.record"


class Cluster:
    """A cluster of `nodes` servers on this machine.

    Without `folder`, it uses a temporary directory that `close` removes. With `links`, traffic between servers goes
    through a proxy that can inject faults (`cluster.links`). Traffic from workers bypasses the proxy.
    """

    def __init__(
        self,
        nodes: int = 3,
        *,
        folder: Path | None = None,
        options: ServerOptions | None = None,
        keep: bool = False,
        links: bool = False,
        faults: bool = False,
        seed: int = 0,
        hosts: Hosts | None = None,
    ) -> None:
        """Reserve the ports and prepare the servers, without starting them.

        Args:
            faults: Whether to start the servers with `--fault-injection`, which `cluster.faults(node)` needs.
            seed: The random seed of the proxy.
            hosts: Network namespaces to run the servers in, instead of loopback. This process must be inside
                `Hosts.entered`.
        """
        self.options = options or ServerOptions()
        faults = faults or any((*self.options.disk_mb_per_s, self.options.disk_mb))
        if hosts is not None and (links or faults or self.options.metrics):
            raise ValueError("links, faults and metrics need servers on loopback, so they cannot be used with hosts")
        self._hosts = None if hosts is None else HostLinks(hosts)
        self._admission = same_user.by_default() if self.options.private and hosts is None else {}
        """The environment that keeps other users out."""
        self._temporary = folder is None and not keep
        self.folder = Path(tempfile.mkdtemp(prefix="paramserver-")) if folder is None else folder
        self.folder.mkdir(parents=True, exist_ok=True)
        self._ports = ReservedPorts(nodes)
        self._more_ports: list[ReservedPorts] = []
        self.addresses: dict[int, str] = {
            node: f"{self._ports.host}:{port}" for node, port in enumerate(self._ports.numbers, start=1)
        }
        if self._hosts is not None:
            self.addresses = {node: self._hosts.address(node) for node in self.addresses}
        self._bootstrap = ",".join(f"{node}={address}" for node, address in self.addresses.items())
        self.metrics_addresses: dict[int, str] = {}
        """The HTTP address of each initial node, if `ServerOptions.metrics` is set."""
        if self.options.metrics:
            watched = ReservedPorts(nodes)
            self._more_ports.append(watched)
            self.metrics_addresses = {
                node: f"{watched.host}:{port}" for node, port in enumerate(watched.numbers, start=1)
            }
        self._sockets = SocketFolder(self.folder)
        self._faults = faults
        self._spare: dict[int, str] = {}
        """The addresses that are reserved for nodes that may join later, and the former addresses of removed nodes."""
        self._peer_addresses: dict[int, str] = {}
        """The addresses on which servers listen for each other, if the cluster uses the proxy."""
        self._links: Links | None = None
        if links:
            ports = ReservedPorts(SPARE_NODES)
            self._more_ports.append(ports)
            for node, port in enumerate(ports.numbers, start=nodes + 1):
                self._spare[node] = f"{ports.host}:{port}"
            known = {**self.addresses, **self._spare}
            among = ReservedPorts(len(known))
            self._more_ports.append(among)
            self._peer_addresses = {
                node: f"{among.host}:{port}" for node, port in zip(known, among.numbers, strict=True)
            }
            self._links = Links(
                known,
                peer_addresses=self._peer_addresses,
                sockets=self._sockets,
                start=partial(self.start_child, environment=self._admission),
                seed=seed,
            )
        self.servers: dict[int, Child] = {
            node: self._server(node, self._server_command(node)) for node in self.addresses
        }
        self.workers: dict[int, WorkerProcess] = {}
        self.children: list[Child] = []
        """Other processes that were started here. They end with the cluster."""

    # --- servers

    @property
    def endpoints(self) -> str:
        """The server addresses, in the format of `--servers` and `connect()`."""
        return ",".join(self.addresses.values())

    @property
    def running_endpoints(self) -> str:
        """Like `endpoints`, but only for the servers that are running."""
        return ",".join(address for node, address in self.addresses.items() if self.servers[node].running)

    def data_folder(self, node: int) -> Path:
        return self.folder / f"node-{node}"

    def start(self) -> None:
        """Start every server that is not running, and wait until these are ready."""
        if self._links is not None:
            self._links.start()
        starting = [node for node, server in self.servers.items() if not server.running]
        for node in starting:
            self.servers[node].start()
        self.await_ready(starting)
        if self.options.replicas:
            self.await_replicas()

    def await_replicas(self) -> None:
        """Wait until every group has the cluster's number of replicas, and every node has learned its members."""
        admin = Admin(self.running_endpoints.split(","), timeout_s=self.options.ready_timeout_s)

        def is_complete() -> bool:
            view = admin.members()
            return view.follows_replicas and all(node.knows_directory for node in view.nodes if node.up)

        self.wait_for(is_complete, "every group to have its replicas", self.options.ready_timeout_s, SLOW_POLL_S)

    def start_server(self, node: int, *, wait: bool = True) -> None:
        self.servers[node].start()
        if wait:
            self.await_ready([node])

    def join(self, node: int) -> str:
        """Start a server with --join and an empty data directory.

        Wait until the server reports that it is waiting to be admitted, and then return its address.

        `node` is a new number or the number of a dead server.
        """
        if node not in self.addresses:
            self.addresses[node] = self._new_address(node)
        shutil.rmtree(self.data_folder(node), ignore_errors=True)
        server = self._server(node, [*self._server_command(node), "--join", self.addresses[node]])
        if node in self.servers:
            self.servers[node].kill()
        self.servers[node] = server
        server.start()
        self.wait_for(lambda: WAITING in server.output() or not server.running, f"{server.name} to wait")
        if not server.running:
            raise ProcessError(f"{server.name} exited with {server.code}", f"log {server.log}:\n{server.last_words()}")
        return self.addresses[node]

    def retire(self, node: int) -> None:
        """Stop and forget a server that was removed from the cluster. `join` may reuse its number."""
        self.servers.pop(node).terminate()
        self._spare[node] = self.addresses.pop(node)

    def _new_address(self, node: int) -> str:
        if node in self._spare:
            return self._spare[node]
        if self._hosts is not None:
            return self._hosts.address(node)
        if self._links is not None:
            raise ValueError(f"no links for node {node}; the nodes that may join are {sorted(self._spare)}")
        ports = ReservedPorts(1)
        self._more_ports.append(ports)
        return f"{ports.host}:{ports.numbers[0]}"

    def command(self, *words: str, timeout_s: float = READY_TIMEOUT_S) -> subprocess.CompletedProcess[str]:
        """Run a `paramserver` command, with `--servers` set to the running servers."""
        command = [*PARAMSERVER, *words, "--servers", self.running_endpoints]
        return completed(command, timeout_s)

    def await_ready(self, nodes: Iterable[int]) -> None:
        """Wait until each of these servers has printed `ready`."""
        for node in nodes:
            self.servers[node].await_line(f"ready node={node} ", self.options.ready_timeout_s)

    def kill(self, node: int) -> float:
        """Kill a server with SIGKILL, and return the `time.monotonic()` of the signal."""
        return self.servers[node].kill()

    def pause(self, node: int) -> None:
        self.servers[node].pause()

    def resume(self, node: int) -> None:
        self.servers[node].resume()

    def terminate(self, node: int) -> int:
        return self.servers[node].terminate()

    def terminate_all(self) -> dict[int, int]:
        """Ask the servers to stop, one after the other. Returns node -> exit status."""
        return {node: server.terminate() for node, server in self.servers.items()}

    def restart(self, node: int) -> None:
        if self.servers[node].running:
            self.servers[node].terminate()
        self.start_server(node)

    # --- faults

    @property
    def links(self) -> Links:
        if self._links is None:
            raise ValueError("this cluster has no network proxy; use Cluster(links=True)")
        return self._links

    @property
    def network(self) -> Links | HostLinks:
        """The interface for partitions and rate limits. It acts on real packets with `hosts`, or else on the proxy."""
        return self._hosts or self.links

    def faults(self, node: int) -> NodeFaults:
        """Return the interface that injects faults into a node's disk, clock, data connections and interpreter."""
        if not self._faults:
            raise ValueError("this cluster's servers do not accept faults; use Cluster(faults=True)")
        return NodeFaults(node, self._sockets.path(f"faults-{node}"))

    # --- workers

    def start_worker(self, options: WorkerOptions) -> WorkerProcess:
        worker = WorkerProcess(options, self._worker_command(options), self.folder, options.environment)
        self.workers[options.rank] = worker
        worker.start()
        return worker

    def start_workers(self, options: Iterable[WorkerOptions]) -> list[WorkerProcess]:
        return [self.start_worker(one) for one in options]

    def await_workers(self, timeout_s: float) -> None:
        """Wait until all workers have exited. Raises ProcessError, with the end of its log, if a worker failed."""
        for worker in self.workers.values():
            code = worker.wait(timeout_s)
            if code != 0:
                raise ProcessError(f"{worker.name} exited with {code}", f"log {worker.log}:\n{worker.last_words()}")

    def start_child(self, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None) -> Child:
        """Start another process, such as a benchmark client. It logs to `folder` and ends with the cluster."""
        child = Child(name, command, self.folder / f"{name.replace(' ', '-')}.log", environment=environment)
        self.children.append(child)
        child.start()
        return child

    # --- status

    def status(self, node: int, *, timeout_s: float = snapshots.ASK_TIMEOUT_S) -> snapshots.Answer:
        return snapshots.ask(self.addresses[node], timeout_s=timeout_s)

    def statuses(
        self, *, blocks: bool = False, timeout_s: float = snapshots.ASK_TIMEOUT_S
    ) -> tuple[snapshots.Answer, ...]:
        """Return the status of every server whose process is running."""
        alive = [address for node, address in self.addresses.items() if self.servers[node].running]
        return snapshots.ask_all(alive, blocks=blocks, timeout_s=timeout_s)

    def leader_of(self, group: int, timeout_s: float = WAIT_TIMEOUT_S) -> int:
        """Wait until the group has a leader, and return that node."""

        def led() -> int | None:
            leader = snapshots.leader_of(self.statuses(), group)
            return None if leader is None else leader.node

        return self.wait_for(led, f"a leader of group {group}", timeout_s)

    def await_leaders(self, groups: Iterable[int], timeout_s: float = WAIT_TIMEOUT_S) -> dict[int, int]:
        """Wait until each of the groups has a leader. Returns group -> node."""
        wanted = set(groups)

        def led() -> dict[int, int] | None:
            found = snapshots.leaders(self.statuses())
            return found if wanted <= found.keys() else None

        return self.wait_for(led, f"leaders of groups {sorted(wanted)}", timeout_s)

    def wait_for(
        self, condition: Callable[[], T | None], what: str, timeout_s: float = WAIT_TIMEOUT_S, poll_s: float = POLL_S
    ) -> T:
        """Wait for a value of `condition` that is neither None nor False, and return it. Raises DeadlinePassed."""
        return wait_for(condition, what, timeout_s, poll_s)

    # --- shutdown

    def close(self) -> None:
        """Kill and reap all processes, and remove the directory if it is temporary."""
        for child in (*self.workers.values(), *self.children, *self.servers.values()):
            child.kill()
        if self._links is not None:
            self._links.close()
        self._sockets.close()
        for ports in (self._ports, *self._more_ports):
            ports.close()
        if self._temporary:
            shutil.rmtree(self.folder, ignore_errors=True)

    def __enter__(self) -> Cluster:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    # --- command lines

    def _server(self, node: int, command: list[str]) -> Child:
        log = self.folder / f"server-{node}.log"
        if self._hosts is not None:
            command = self._hosts.server_command(node, command)
        environment = {**self._admission, **self.options.environment}
        if self._faults:
            rate = (0.0, *self.options.disk_mb_per_s[:node])[-1]
            limits = {"bytes_per_s": rate * 1e6, "capacity_bytes": self.options.disk_mb * 10**6}
            limited = json.dumps({"directory": str(self.data_folder(node)), **limits})
            environment = {**environment, volume.VARIABLE: limited}
        return Child(f"server {node}", command, log, environment=environment)

    def _server_command(self, node: int) -> list[str]:
        command = [*PARAMSERVER, "server", "--node", str(node), "--members", self._bootstrap]
        command += ["--data-dir", str(self.data_folder(node))]
        if self.options.token:
            command += ["--token", self.options.token]
        if self.options.replicas:
            command += ["--replicas", str(self.options.replicas)]
        if node in self.options.zones:
            command += ["--zone", self.options.zones[node]]
        if node in self.metrics_addresses:
            command += ["--metrics-listen", self.metrics_addresses[node]]
        if self._faults:
            command += ["--fault-injection", self._sockets.path(f"faults-{node}")]
        if self._links is not None:
            command += ["--peer-listen", self._peer_addresses[node]]
            command += ["--dial", ",".join(f"{known}={instead}" for known, instead in self._links.dial(node).items())]
        return [*command, *self.options.flags]

    def _worker_command(self, options: WorkerOptions) -> list[str]:
        session = self.folder / f"worker-{options.rank}.session"
        record = record_file(self.folder, options.rank)
        command = [*PARAMSERVER, "worker", "--servers", self.endpoints]
        command += ["--rank", str(options.rank), "--ranks", str(options.ranks)]
        command += ["--session", str(session), "--record", str(record)]
        optional = {
            "--steps": options.steps,
            "--model-name": options.model_name,
            "--batch": options.batch,
            "--seed": options.seed,
            "--optimizer": options.optimizer,
            "--device": options.device,
        }
        for flag, value in optional.items():
            if value is not None:
                command += [flag, str(value)]
        return [*command, *options.flags]


PARAMSERVER = (sys.executable, "-m", "paramserver")


def wait_for[T](condition: Callable[[], T | None], what: str, timeout_s: float, poll_s: float = POLL_S) -> T:
    """Poll `condition` until it returns a value other than None or False, and return that value.

    Raises DeadlinePassed, with `what` in its message. If `condition` takes long to evaluate, it is polled less often,
    because its status requests take CPU time from the servers.
    """
    patience = Patience(timeout_s)
    while True:
        asked_s = time.monotonic()
        value = condition()
        if value is not None and value is not False:
            return value
        if patience.over:
            raise DeadlinePassed(f"waited {timeout_s:g} s for {what}", "see the servers' logs")
        time.sleep(max(poll_s, min(5 * (time.monotonic() - asked_s), SLOW_POLL_S)))
