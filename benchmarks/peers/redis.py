"""Starts a Redis primary with replicas, from Debian's `redis-server` package."""

from __future__ import annotations

import shutil
import socket
import subprocess
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from benchmarks.peers.environment import Unavailable, version
from paramserver.processes.child import Child

INSTALL = "apt-get install --no-install-recommends redis-server"
START_TIMEOUT_S = 120.0
IN_MEMORY = ("--appendonly", "no", "--client-output-buffer-limit", "replica 0 0 0")
"""Flags that disable persistence, and the buffer limit that would disconnect a replica during large writes."""


def program() -> str:
    """Return the path of redis-server. Raises `Unavailable` if it is not installed."""
    result = shutil.which("redis-server")
    if result is None:
        raise Unavailable(INSTALL)
    return result


def server_version() -> str:
    """Return the server's version. Raises `Unavailable` if it is not installed."""
    output = subprocess.run([program(), "--version"], capture_output=True, text=True, check=True).stdout
    return output.split("v=")[1].split()[0]


def versions() -> dict[str, str]:
    """Return the versions of the server and the client. Raises `Unavailable` if either is not installed."""
    return {"redis-server": server_version(), "redis-py": version("redis", "redis")}


def start(
    ports: Sequence[int],
    flags: Sequence[str],
    directory: Path,
    launch: Callable[[str, list[str]], Child],
    wait: Callable[[Callable[[], bool], str, float], object],
) -> dict[int, Child]:
    """Start the primary on the first port and replicas on the others. Return them by port once all are connected."""
    primary, *replicas = ports

    def server(port: int, *extra_flags: str) -> Child:
        data_dir = directory / f"redis-{port}"
        data_dir.mkdir()
        command = [program(), "--port", str(port), "--bind", "127.0.0.1", "--dir", str(data_dir), "--save", ""]
        return launch(f"redis {port}", [*command, "--repl-diskless-sync-delay", "0", *flags, *extra_flags])

    servers = {primary: server(primary)}
    wait(partial(responds_with, primary, "PING", "PONG"), "response from the primary", START_TIMEOUT_S)
    servers |= {port: server(port, "--replicaof", f"127.0.0.1 {primary}") for port in replicas}
    for port in replicas:
        wait(
            partial(responds_with, port, "INFO replication", "master_link_status:up"),
            "replica connection",
            START_TIMEOUT_S,
        )
    return servers


def ask(port: int, command: str) -> str:
    """Send an inline command. Return the response, or an empty string if the connection fails."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=1.0) as connection:
            connection.sendall(f"{command}\r\n".encode())
            return connection.recv(65536).decode()
    except OSError:
        return ""


def responds_with(port: int, command: str, *expected: str) -> bool:
    response = ask(port, command)
    return all(one in response for one in expected)
