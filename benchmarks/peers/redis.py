"""Starts a Redis primary with replicas, from Debian's `redis-server` package. Must not know: what is measured."""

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
"""No disk, and no limit that would disconnect a replica during large writes."""


def program() -> str:
    """Raises `Unavailable`."""
    found = shutil.which("redis-server")
    if found is None:
        raise Unavailable(INSTALL)
    return found


def server_version() -> str:
    """Raises `Unavailable`."""
    output = subprocess.run([program(), "--version"], capture_output=True, text=True, check=True).stdout
    return output.split("v=")[1].split()[0]


def versions() -> dict[str, str]:
    """Raises `Unavailable`."""
    return {"redis-server": server_version(), "redis-py": version("redis", "redis")}


def start(
    ports: Sequence[int],
    flags: Sequence[str],
    folder: Path,
    launch: Callable[[str, list[str]], Child],
    wait: Callable[[Callable[[], bool], str, float], object],
) -> dict[int, Child]:
    """Start the primary on the first port and replicas on the others. Returns them by port once all are linked."""
    primary, *replicas = ports

    def server(port: int, *more: str) -> Child:
        own = folder / f"redis-{port}"
        own.mkdir()
        line = [program(), "--port", str(port), "--bind", "127.0.0.1", "--dir", str(own), "--save", ""]
        return launch(f"redis {port}", [*line, "--repl-diskless-sync-delay", "0", *flags, *more])

    servers = {primary: server(primary)}
    wait(partial(says, primary, "PING", "PONG"), "response from the primary", START_TIMEOUT_S)
    servers |= {port: server(port, "--replicaof", f"127.0.0.1 {primary}") for port in replicas}
    for port in replicas:
        wait(partial(says, port, "INFO replication", "master_link_status:up"), "link of a replica", START_TIMEOUT_S)
    return servers


def ask(port: int, command: str) -> str:
    """The response to one inline command; empty if there is none."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=1.0) as connection:
            connection.sendall(f"{command}\r\n".encode())
            return connection.recv(65536).decode()
    except OSError:
        return ""


def says(port: int, command: str, *wanted: str) -> bool:
    response = ask(port, command)
    return all(one in response for one in wanted)
