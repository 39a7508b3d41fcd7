"""Starts paramserver, gloo and plain TCP on the hosts, and times their steps.

Hosts 0 to W - 1 are the workers and the servers follow. A step lasts from a common start until the last worker has its
result, so consecutive steps never overlap.
"""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import IO, Any, Self

from benchmarks.common import secured
from benchmarks.common.results import ROOT
from benchmarks.network.node import TIMEOUT_S
from benchmarks.peers.environment import interpreter
from paramserver.admin import certificates
from paramserver.lab.cluster import PARAMSERVER, wait_for
from paramserver.lab.hosts import INTERFACE, Hosts
from paramserver.processes.child import tied
from paramserver.processes.errors import Died, NotReady

FOLLOWERS = 2
PACED_SHARE = 0.94
"""The share of a link's rate that plain TCP uses for payload. Headers take 4.4%, and acknowledgments a little more."""
POLL_S = 0.5
PORTS = count(7101)

Node = subprocess.Popen[str]


@dataclass(frozen=True, slots=True)
class Setting:
    workers: int
    servers: int
    model_mb: int
    mbit: float
    block_bytes: int | None = None
    colocated: bool = False
    """Whether each server shares a worker's host and link."""

    @property
    def flags(self) -> tuple[str, ...]:
        """Server flags that slow the heartbeats of larger clusters, which would otherwise use up the shared CPU."""
        return ("--heartbeat-ms", "250", "--election-timeout-ms", "1500") if self.servers > 3 else ()

    @property
    def model_bytes(self) -> int:
        return self.model_mb << 20

    @property
    def transfer_s(self) -> float:
        """The time that one link needs for the model's bytes."""
        return self.model_bytes * 8 / (self.mbit * 1e6)

    @property
    def server_hosts(self) -> range:
        first = 0 if self.colocated else self.workers
        return range(first, first + self.servers)


class System:
    """A context manager for processes that take steps together."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.nodes: list[Node] = []
        self._stack = ExitStack()
        self.directory = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="paramserver-network-")))

    def start(self) -> None:
        raise NotImplementedError

    def step(self, nodes: Iterable[Node] | None = None) -> float:
        """Take one step, and return its duration in seconds."""
        began = time.perf_counter()
        self.ask("step", nodes)
        return time.perf_counter() - began

    def ask(self, command: str, nodes: Iterable[Node] | None = None) -> list[Any]:
        """Send a command to the processes, and return their responses."""
        asked = list(self.nodes if nodes is None else nodes)
        self.tell(command, asked)
        return self.responses(asked)

    def tell(self, command: str, nodes: Iterable[Node]) -> None:
        """Send a command to the processes without waiting for their responses."""
        for node in nodes:
            print(command, file=node.stdin, flush=True)

    def responses(self, nodes: Iterable[Node]) -> list[Any]:
        result = []
        for node in nodes:
            assert node.stdout is not None
            if not select.select([node.stdout], [], [], TIMEOUT_S)[0]:
                raise NotReady(f"a process of {type(self).__name__} did not respond within {TIMEOUT_S} s")
            if not (line := node.stdout.readline()):
                raise Died(f"a process of {type(self).__name__} exited with {node.wait()}", "see its output above")
            result.append(json.loads(line))
        return result

    def spawn(
        self, host: int, system: str, environment: Mapping[str, str], python: str = sys.executable, **settings: Any
    ) -> Node:
        return self.run(host, [python, "-m", "benchmarks.network.node", system, json.dumps(settings)], environment)

    def run(self, host: int, command: list[str], environment: Mapping[str, str], stderr: IO[str] | None = None) -> Node:
        line, pipe, variables = tied(self.hosts.command(host, command)), subprocess.PIPE, {**os.environ, **environment}
        node = subprocess.Popen(line, stdin=pipe, stdout=pipe, stderr=stderr, text=True, cwd=ROOT, env=variables)
        self._stack.enter_context(node)
        self._stack.callback(node.kill)
        return node

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()


class Ours(System):
    """Servers with three replicas and fsync, and the workers of one model. `environment` applies to all processes."""

    def __init__(
        self, hosts: Hosts, setting: Setting, *, tls: bool = False, environment: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(hosts)
        self._setting, self._tls, self._environment = setting, tls, dict(environment or {})
        port = next(PORTS)
        self.addresses = [f"{hosts.address(host)}:{port}" for host in setting.server_hosts]
        self.servers: list[Node] = []
        self._models = count()

    def start(self) -> None:
        setting, hosts = self._setting, self.hosts
        if self._tls:
            certificates.create(self.directory, [*map(hosts.address, setting.server_hosts)], days=secured.DAYS)
        flags = ["--members", ",".join(f"{node}={address}" for node, address in enumerate(self.addresses, 1))]
        flags += [*setting.flags, *["--allow-remote"] * (not self._tls)]
        for node, host in enumerate(setting.server_hosts, 1):
            own = ["--node", str(node), "--data-dir", str(self.directory / f"node-{node}")]
            log = self._stack.enter_context((self.directory / f"server-{node}.log").open("w"))
            environment = self._environment | self._certificate_variables(hosts.address(host))
            self.servers.append(self.run(host, [*PARAMSERVER, "server", *own, *flags], environment, stderr=log))
        for node, server in enumerate(self.servers, 1):
            assert server.stdout is not None
            if not any(line.startswith("ready ") for line in server.stdout):
                raise Died(f"server {node} did not start", (self.directory / f"server-{node}.log").read_text())
        self._open_first()
        self.await_balance()

    def _open_first(self) -> None:
        self.nodes = self.open(range(self._setting.workers), self._setting.block_bytes)

    def open(
        self, hosts: Sequence[int], block_bytes: int | None, environment: Mapping[str, str] | None = None
    ) -> list[Node]:
        """Start the workers of another model, one on each of these hosts."""
        model = {"name": f"model-{next(self._models)}", "block_bytes": block_bytes, "ranks": len(hosts)}
        common = {"model_bytes": self._setting.model_bytes, "servers": self.addresses, **model}
        variables = {
            **(self._environment if environment is None else environment),
            **self._certificate_variables(secured.CLIENT),
        }
        nodes = [self.spawn(host, "ours", variables, rank=rank, **common) for rank, host in enumerate(hosts)]
        self.responses(nodes)
        return nodes

    def _certificate_variables(self, name: str) -> dict[str, str]:
        return secured.environment(self.directory, name) if self._tls else {}

    def _leaders(self) -> list[tuple[int, int, int]]:
        """The group, node and term of each leader, once every group has exactly one."""

        def complete() -> Any:
            result = self.ask("leaders", self.nodes[:1])[0]
            return [group for group, _, _ in result] == list(range(len(self.servers) + 1)) and result

        return wait_for(complete, "a leader of every group", TIMEOUT_S, POLL_S)

    def await_balance(self) -> None:
        def balanced() -> bool:
            return len({node for group, node, _ in self._leaders() if group}) == len(self.servers)

        wait_for(balanced, "each server to lead one data group", TIMEOUT_S, POLL_S)

    def terms(self) -> int:
        """Return the sum of all groups' terms, which increases with every leader change."""
        return sum(term for _, _, term in self._leaders())


class Gloo(System):
    def __init__(self, hosts: Hosts, setting: Setting) -> None:
        super().__init__(hosts)
        self._setting = setting

    def start(self) -> None:
        ranks, python = self._setting.workers, interpreter("torch")
        common = {"ranks": ranks, "model_bytes": self._setting.model_bytes, "store": str(self.directory / "store")}
        environment = {"GLOO_SOCKET_IFNAME": INTERFACE}
        self.nodes = [self.spawn(rank, "gloo", environment, python, rank=rank, **common) for rank in range(ranks)]
        self.responses(self.nodes)


class PlainTcp(System):
    """Sends the same bytes as a replicated step, but without waiting for any of them to arrive first.

    Each connection is paced to its share of the known link rate. No real protocol can be faster.
    """

    def __init__(self, hosts: Hosts, setting: Setting) -> None:
        super().__init__(hosts)
        self._setting = setting

    def start(self) -> None:
        setting = self._setting
        workers, servers = range(setting.workers), setting.server_hosts
        targets = [list(servers) for _ in workers]
        for at in range(setting.servers):
            targets.append([*workers, *(servers[(at + 1 + k) % setting.servers] for k in range(FOLLOWERS))])
        rate = int(PACED_SHARE * setting.mbit * 1e6 / 8 / max(map(len, targets)))
        common = {"port": next(PORTS), "shard_bytes": setting.model_bytes // setting.servers, "bytes_per_s": rate}
        self.nodes = [
            self.spawn(host, "tcp", {}, targets=[*map(self.hosts.address, to)], **common)
            for host, to in enumerate(targets)
        ]
        self.responses(self.nodes)
        self.ask("connect")
