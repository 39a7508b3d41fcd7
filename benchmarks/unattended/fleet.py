"""Emulates an autoscaling group. Each new machine gets a free address, an empty disk and the same command line."""

from __future__ import annotations

import random
import shutil
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.unattended.dns import NAME, NameServer
from paramserver.lab.cluster import PARAMSERVER, wait_for
from paramserver.lab.hosts import INTERFACE, Hosts
from paramserver.processes.child import Child, completed
from paramserver.processes.errors import ProcessError

PORT = 7101
SERVERS = f"{NAME}:{PORT}"
ZONES = "abc"
NOTICE_S = 120
"""The time between a preemption notice and the end of the machine."""
COMMAND_TIMEOUT_S = 600.0


@dataclass(frozen=True, slots=True)
class Machine:
    host: int
    address: str
    zone: str
    data_dir: Path
    server: Child


class Fleet:
    """`machines` maps each occupied place of the group to its current machine. A place keeps its zone.

    `flags` and `environment` apply to every server. Commands use the environment of this process. With a `pool`,
    a machine gets any free one of that many addresses, and otherwise one that was never used.
    """

    def __init__(
        self,
        hosts: Hosts,
        names: NameServer,
        directory: Path,
        flags: Sequence[str],
        environment: Mapping[str, str],
        pool: int = 0,
    ) -> None:
        self._pool, self._random = pool, random.Random(pool)
        self._taken: set[int] = set()
        self._hosts, self._names, self._directory = hosts, names, directory
        self._flags, self._environment = flags, environment
        self._launched = 0
        self._children: list[Child] = []
        self.machines: dict[int, Machine] = {}

    def found(self, servers: int) -> None:
        """Launch the first machines, and run the only command that changes the cluster."""
        self.launch(range(servers))

        def are_waiting() -> bool:
            self.check_running()
            return all("waiting to join" in one.server.output() for one in self.machines.values())

        wait_for(are_waiting, "the first servers", COMMAND_TIMEOUT_S, 0.1)
        self.run("cluster", "init")

    def launch(self, places: Iterable[int]) -> None:
        """Start a new machine in each place. It takes over the DNS record of its predecessor."""
        self._start({place: self._new_machine(ZONES[place % len(ZONES)]) for place in places})

    def restart_elsewhere(self) -> None:
        """Kill all servers, and start each with its disk at another address than before."""
        before = dict(self.machines)
        for machine in before.values():
            machine.server.kill()
        hosts = [machine.host for machine in before.values()]
        self._taken.difference_update(hosts)
        free = sorted(set(range(self._pool)) - self._taken)
        while any(map(int.__eq__, hosts, drawn := self._random.sample(free, len(hosts)), strict=False)):
            pass
        moves = zip(before.items(), drawn, strict=True)
        self._start({place: self._machine(one.data_dir.name, host, one.zone) for (place, one), host in moves})

    def _start(self, new: Mapping[int, Machine]) -> None:
        self.machines |= new
        self._names.publish(self._hosts.address(one.host) for one in self.machines.values())
        for machine in new.values():
            machine.server.start()

    def _new_machine(self, zone: str) -> Machine:
        host = self._random.choice(sorted(set(range(self._pool)) - self._taken)) if self._pool else self._launched
        self._launched += 1
        return self._machine(f"machine-{self._launched}", host, zone)

    def _machine(self, name: str, host: int, zone: str) -> Machine:
        self._taken.add(host)
        self._set_link(host, "up")
        data_dir = self._directory / name
        command = [*PARAMSERVER, "server", f"--join-cluster={SERVERS}", f"--listen=0.0.0.0:{PORT}"]
        # Namespaces share the kernel's boot ID, so they need --machine.
        command += [f"--data-dir={data_dir}", f"--zone={zone}", f"--machine={name}", *self._flags]
        server = self._child(name, host, command)
        return Machine(host, f"{self._hosts.address(host)}:{PORT}", zone, data_dir, server)

    def _child(self, name: str, host: int, command: Sequence[str]) -> Child:
        log = self._directory / f"{name}.log"
        self._children.append(Child(name, self._names.command(host, command), log, environment=self._environment))
        return self._children[-1]

    def vanish(self, places: Iterable[int]) -> None:
        """End the machines at once. They close no connection, and their DNS records stay until the next launch."""
        self._destroy([self.machines.pop(place) for place in places])

    def preempt(self, place: int) -> bool:
        """Launch a successor, and run the old machine's shutdown script. Return whether its drain finished in time."""
        old = self.machines[place]
        self.launch([place])
        drain = ["node", "drain", f"--data-dir={old.data_dir}", f"--servers={SERVERS}", f"--timeout={NOTICE_S}"]
        script = self._child(f"{old.server.name}-shutdown", old.host, [*PARAMSERVER, *drain])
        script.start()
        is_drained = script.wait(COMMAND_TIMEOUT_S) == 0
        old.server.terminate()
        self._destroy([old])
        return is_drained

    def _destroy(self, machines: Sequence[Machine]) -> None:
        for machine in machines:
            machine.server.pause()
        for machine in machines:
            self._set_link(machine.host, "down")
            self._taken.discard(machine.host)
            machine.server.kill()
            shutil.rmtree(machine.data_dir)

    def _set_link(self, host: int, state: str) -> None:
        command = [shutil.which("ip") or "/sbin/ip", "link", "set", INTERFACE, state]
        subprocess.run(self._hosts.command(host, command), check=True)

    def check_running(self) -> None:
        for machine in self.machines.values():
            if not machine.server.running:
                raise ProcessError(
                    f"{machine.server.name} exited with {machine.server.code}", machine.server.last_words()
                )

    def attempt(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a `paramserver` command that knows only the DNS name."""
        return completed(self._names.command(None, [*PARAMSERVER, *words, f"--servers={SERVERS}"]), COMMAND_TIMEOUT_S)

    def run(self, *words: str) -> None:
        if (done := self.attempt(*words)).returncode:
            raise ProcessError(
                f"paramserver {' '.join(words)} exited with {done.returncode}", done.stdout + done.stderr
            )

    def close(self) -> None:
        for child in self._children:
            child.kill()
