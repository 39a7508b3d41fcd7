"""Starts and stops the benchmark's servers on loopback, and runs its client processes."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

import grpc

from benchmarks.commit import wire
from paramserver.net.channels import open_channel
from paramserver.processes.child import Child, completed
from paramserver.processes.patience import Patience
from paramserver.processes.ports import ReservedPorts

ROOT = Path(__file__).resolve().parents[2]
READY_TIMEOUT_S = 30.0
POLL_S = 0.01
ASLEEP_POLL_S = 0.5
ASK_TIMEOUT_S = 10.0
WARM_UP_S_MAX = 1.0


class LoadFailed(SystemExit):
    """A client failed, for example because the leader changed."""


class Servers:
    """A context manager for a cluster of benchmark servers. Each server has a replica of every group."""

    def __init__(self, directory: Path, *, groups: int = 1, nodes: int = 3, protocol: str = "raft") -> None:
        self._ports = ReservedPorts(nodes)
        self.addresses = {node: f"{self._ports.host}:{port}" for node, port in enumerate(self._ports.numbers, start=1)}
        members = ",".join(f"{node}={address}" for node, address in self.addresses.items())
        self.nodes = {
            node: Child(
                f"server {node}",
                [
                    *(sys.executable, "-m", "benchmarks.commit.server", "--node", str(node)),
                    *("--members", members, "--data", str(directory / f"node-{node}"), "--groups", str(groups)),
                    *("--protocol", protocol),
                ],
                directory / f"server-{node}.log",
                environment={"PYTHONPATH": str(ROOT)},
            )
            for node in self.addresses
        }

    def __enter__(self) -> Servers:
        for server in self.nodes.values():
            server.start()
        for node in self.nodes:
            self.await_ready(node)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for server in self.nodes.values():
            server.kill()
        self._ports.close()

    @property
    def pids(self) -> dict[int, int]:
        return {node: server.pid for node, server in self.nodes.items()}

    def await_ready(self, node: int) -> None:
        self.nodes[node].await_line(f"ready node={node} ", READY_TIMEOUT_S)

    def status(self, node: int) -> dict[str, Any] | None:
        """Return the node's status, or None if it does not respond."""
        return self._call(node, "Status", {})

    def transfer(self, node: int, to: int) -> dict[str, Any] | None:
        """Ask the leader `node` to transfer leadership to the node `to`."""
        return self._call(node, "Transfer", {"to": to}, timeout_s=10.0)

    def _call(
        self, node: int, method: str, request: dict[str, Any], timeout_s: float = ASK_TIMEOUT_S
    ) -> dict[str, Any] | None:
        try:
            with open_channel(self.addresses[node]) as channel:
                call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/{wire.SERVICE}/{method}")
                return wire.from_json(call(wire.to_json(request), timeout=timeout_s))
        except grpc.RpcError:
            return None

    def leader(self, timeout_s: float = 20.0) -> int:
        """Wait until group 1 has a leader that is ready to serve, and return that node."""
        patience = Patience(timeout_s)
        while not patience.over:
            for node, server in self.nodes.items():
                response = self.status(node) if server.running else None
                if response is not None and response["serves"]:
                    return node
            time.sleep(POLL_S)
        raise SystemExit(f"no leader within {timeout_s:g} s")

    def count(self, node: int) -> int:
        """Return the number of commands that the node has applied."""
        response = self.status(node)
        if response is None:
            raise SystemExit(f"node {node} does not respond")
        count: int = response["count"]
        return count

    def await_leaders(self, groups: int, timeout_s: float = 30.0) -> None:
        """Wait until every group has a leader that is ready to serve."""
        patience = Patience(timeout_s)
        while not patience.over:
            responses = [self.status(node) for node in self.nodes]
            if sum(one["leads"] for one in responses if one is not None) == groups:
                return
            time.sleep(POLL_S)
        raise SystemExit(f"not every group had a leader within {timeout_s:g} s")

    def awake(self) -> int:
        """Return the number of replicas on all nodes that are not asleep. An unreachable node counts as one."""
        responses = [self.status(node) for node in self.nodes]
        return sum(one["awake"] if one is not None else 1 for one in responses)

    def await_asleep(self, quiet_s: float, timeout_s: float = 120.0) -> float:
        """Wait until every group has slept for `quiet_s` on every node, and return the seconds that this took."""
        began_s = woke_s = time.monotonic()
        while time.monotonic() < began_s + timeout_s:
            if self.awake():
                woke_s = time.monotonic()
            elif time.monotonic() - woke_s >= quiet_s:
                return time.monotonic() - began_s
            time.sleep(ASLEEP_POLL_S)
        raise SystemExit(f"the groups did not fall asleep within {timeout_s:g} s")

    def await_equal(self, timeout_s: float = 30.0) -> None:
        """Wait until every node has caught up with the leader's applied index."""
        patience = Patience(timeout_s)
        while not patience.over:
            first = self.status(self.leader())
            responses = [self.status(node) for node in self.nodes]
            if first is not None and all(one is not None and one["applied"] >= first["applied"] for one in responses):
                return
            time.sleep(POLL_S)
        raise SystemExit(f"a node did not catch up within {timeout_s:g} s")


def load(mode: str, address: str, *, size: int, inflight: int, seconds: float) -> dict[str, Any]:
    """Run a client process and return its result. Raises `LoadFailed` if it fails."""
    command = [sys.executable, "-m", "benchmarks.commit.client", "--mode", mode, "--address", address]
    command += ["--size", str(size), "--inflight", str(inflight), "--seconds", str(seconds)]
    command += ["--warm-up", str(min(seconds, WARM_UP_S_MAX))]
    return last_json(command, timeout_s=seconds + 60)


def last_json(command: Sequence[str], *, timeout_s: float) -> dict[str, Any]:
    """Run a command, and parse the last line of its output as JSON."""
    try:
        done = completed(command, timeout_s, ROOT)
    except subprocess.TimeoutExpired as error:
        raise LoadFailed(str(error)) from None
    if done.returncode != 0:
        raise LoadFailed(f"{' '.join(command)} exited with {done.returncode}:\n{done.stderr[-2000:]}")
    result: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return result
