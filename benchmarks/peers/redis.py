"""Starts a Redis primary with replicas and optional Sentinels, from Debian's `redis-server` package."""

from __future__ import annotations

import shutil
import socket
import subprocess
from collections.abc import Sequence

from benchmarks.peers.environment import Unavailable, version
from benchmarks.peers.launcher import Launcher
from benchmarks.peers.processes import Processes, SystemFailed
from paramserver.processes.child import Child

INSTALL = "apt-get install --no-install-recommends redis-server"
START_TIMEOUT_S = 120.0
PRIMARY = "primary"
"""The primary's name in the Sentinel configuration."""
DOWN_AFTER_MS = 5000
"""How long a Sentinel waits for the primary. Redis's default is 30 s, and its tutorial uses this value."""


def program() -> str:
    """Return the path of redis-server. Raises `Unavailable` if it is not installed."""
    result = shutil.which("redis-server")
    if result is None:
        raise Unavailable(INSTALL)
    return result


def ask(port: int, command: str) -> str:
    """Send an inline command. Return the response, or an empty string if the connection fails."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=1.0) as connection:
            connection.sendall(f"{command}\r\n".encode())
            return connection.recv(65536).decode()
    except OSError:
        return ""


class Redis(Launcher):
    """`address` is the primary's port, or with Sentinels their ports, separated by commas."""

    library = "redis"

    def __init__(
        self, owner: Processes, clients: int, *, flags: Sequence[str], replicas: int = 2, sentinels: int = 0
    ) -> None:
        super().__init__(owner, clients)
        ports = owner.ports(1 + replicas + sentinels)
        self._ports, self._sentinels = ports[: 1 + replicas], ports[1 + replicas :]
        self._start_servers(flags)
        self._start_sentinels()
        self.address = ",".join(map(str, self._sentinels or ports[:1]))

    @classmethod
    def versions(cls) -> dict[str, str]:
        output = subprocess.run([program(), "--version"], capture_output=True, text=True, check=True).stdout
        return {"redis-server": output.split("v=")[1].split()[0], "redis-py": version("redis", "redis")}

    def leader(self) -> Child:
        if not self._sentinels:
            return super().leader()
        response = ask(self._sentinels[0], f"SENTINEL GET-MASTER-ADDR-BY-NAME {PRIMARY}").split("\r\n")
        for port, server in zip(self._ports, self.servers, strict=True):
            if str(port) in response:
                return server
        raise SystemFailed(f"Sentinel knows no primary: {response}")

    def _start_servers(self, flags: Sequence[str]) -> None:
        primary, *replicas = self._ports
        self._start_server(primary, flags)
        self._await(primary, "PING", "PONG")
        for port in replicas:
            self._start_server(port, [*flags, "--replicaof", f"127.0.0.1 {primary}"])
        for port in replicas:
            self._await(port, "INFO replication", "master_link_status:up")

    def _start_server(self, port: int, flags: Sequence[str]) -> None:
        data_dir = self.owner.folder / f"redis-{port}"
        data_dir.mkdir()
        command = [program(), "--port", port, "--bind", "127.0.0.1", "--dir", data_dir, "--save", ""]
        # A process title would overwrite the environment, by which the owner finds its processes to pause them.
        command += ["--set-proc-title", "no", "--repl-diskless-sync-delay", "0"]
        self.servers.append(self.owner.child(f"redis {port}", [*command, *flags]))

    def _start_sentinels(self) -> None:
        count, replicas = len(self._sentinels), len(self._ports) - 1
        for port in self._sentinels:
            path = self.owner.folder / f"sentinel-{port}.conf"
            path.write_text(
                f"port {port}\nbind 127.0.0.1\ndir {self.owner.folder}\n"
                f"sentinel monitor {PRIMARY} 127.0.0.1 {self._ports[0]} {count // 2 + 1}\n"
                f"sentinel down-after-milliseconds {PRIMARY} {DOWN_AFTER_MS}\n"
                f"sentinel failover-timeout {PRIMARY} 60000\nsentinel parallel-syncs {PRIMARY} 1\n"
            )
            self.owner.child(f"sentinel {port}", [program(), path, "--sentinel"])
        discovered = (f"num-other-sentinels\r\n$1\r\n{count - 1}\r\n", f"num-slaves\r\n$1\r\n{replicas}\r\n")
        for port in self._sentinels:
            self._await(port, f"SENTINEL MASTER {PRIMARY}", *discovered)

    def _await(self, port: int, command: str, *expected: str) -> None:
        def responds() -> bool:
            response = ask(port, command)
            return all(one in response for one in expected)

        self.owner.wait(responds, f"expected response to {command} on port {port}", START_TIMEOUT_S)
