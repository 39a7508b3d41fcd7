"""Runs servers with `--join-cluster` on loopback."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from paramserver.lab.cluster import PARAMSERVER, wait_for
from paramserver.processes import child
from paramserver.processes.ports import ReservedPorts
from tests.process.small import SMALL
from tests.process.timeouts import CALM

PATIENT_S = 100


@dataclass(frozen=True)
class Server:
    address: str
    data_dir: Path
    process: child.Child

    def await_output(self, text: str) -> None:
        process = self.process
        wait_for(lambda: text in process.output() or not process.running, f"{process.name} to log {text!r}", PATIENT_S)
        assert text in process.output(), process.last_words()

    def number(self) -> int:
        """Wait until the server is ready, and return its node number."""
        return int(re.findall(r"node=(\d+)", self.process.await_line("ready ", PATIENT_S))[0])

    def is_untouched(self) -> bool:
        return not (self.data_dir / "identity").exists()


class Joiners:
    """`client_flags` are passed to every command."""

    def __init__(self, directory: Path, stack: ExitStack, client_flags: Sequence[str]) -> None:
        self._directory, self._stack, self._client_flags = directory, stack, client_flags
        self.environment: dict[str, str] = {}
        """Further variables for the servers that start from now on."""

    def address(self) -> str:
        ports = self._stack.enter_context(ReservedPorts(1))
        return f"{ports.host}:{ports.numbers[0]}"

    def start(self, cluster: str, *flags: str, address: str = "", listen: str = "") -> Server:
        address = address or self.address()
        data_dir = self._directory / f"server-{address.rpartition(':')[2]}"
        command = [*PARAMSERVER, "server", f"--join-cluster={cluster}", f"--listen={listen or address}"]
        command += [f"--data-dir={data_dir}", *SMALL.flags, *CALM, *flags]
        process = child.Child(data_dir.name, command, data_dir.with_suffix(".log"), environment=self.environment)
        self._stack.callback(process.kill)
        process.start()
        return Server(address, data_dir, process)

    def waiting(self, count: int, *flags: str) -> list[Server]:
        """Start servers that know each other, and wait until they ask for `cluster init`."""
        addresses = [self.address() for _ in range(count)]
        servers = [self.start(",".join(addresses), *flags, address=address) for address in addresses]
        for server in servers:
            server.await_output("run paramserver cluster init")
        return servers

    def founded(self, count: int, *flags: str) -> list[Server]:
        servers = self.waiting(count, *flags)
        self.run(listed(servers), "cluster", "init")
        self.run(listed(servers), "health", f"--wait={PATIENT_S}")
        return servers

    def line(self, servers: str, *words: str) -> list[str]:
        return [*PARAMSERVER, *words, f"--servers={servers}", *self._client_flags]

    def attempt(self, servers: str, *words: str) -> subprocess.CompletedProcess[str]:
        return child.completed(self.line(servers, *words), 2 * PATIENT_S)

    def run(self, servers: str, *words: str) -> str:
        done = self.attempt(servers, *words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def nodes(self, servers: str) -> dict[str, dict]:
        """Return the cluster's node records by address."""
        found = json.loads(self.run(servers, "node", "list", "--json", f"--timeout={PATIENT_S}"))["nodes"]
        return {node["address"]: node for node in found}


def listed(servers: Sequence[Server]) -> str:
    return ",".join(server.address for server in servers)


@contextmanager
def joiners(directory: Path, client_flags: Sequence[str] = ()) -> Iterator[Joiners]:
    with ExitStack() as stack:
        yield Joiners(directory, stack, client_flags)
