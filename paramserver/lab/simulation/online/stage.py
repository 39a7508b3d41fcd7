"""One cluster of a story, with the client processes that use it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.errors import Violated
from paramserver.lab.simulation import replica_counts
from paramserver.lab.simulation.calls import address_of
from paramserver.lab.simulation.online.data import Stream
from paramserver.lab.simulation.online.events import Story
from paramserver.lab.simulation.online.ledger import Ledger
from paramserver.lab.simulation.unattended.clients import SimulatedClient
from paramserver.lab.simulation.unattended.fleet import Fleet
from paramserver.lab.simulation.unattended.programs import SECOND_US, Program
from paramserver.lab.simulation.unattended.scenario import Place
from paramserver.lab.simulation.unattended.world import World
from paramserver.lab.simulation.waivers import waive
from paramserver.server.config import REPLICATED
from paramserver.worker.pull.replicas import PullPolicy

LEASE_MS = 1000
TIMEOUT_S = 3.0
FOUNDERS = 3


@dataclass
class Plot:
    """What outlasts a cluster. `root` is a real directory for checkpoints and backups."""

    story: Story
    stream: Stream
    root: Path
    uses_stream: bool
    """Whether new workers use `Model.stream`. Otherwise they pass their own positions."""
    script: list[str] = field(default_factory=list)
    """What has happened, for a person to read."""


class Stage:
    def __init__(self, case: Case, plot: Plot, ledger: Ledger) -> None:
        self.plot = plot
        self.story, self.stream, self.root = plot.story, plot.stream, plot.root
        self.ledger = ledger
        self.world = World(case, founders=min(case.nodes, FOUNDERS))
        self.fleet = Fleet(self.world, [Place(machine=str(number)) for number in range(case.nodes)])
        self.replicas = replica_counts.FIVE if replica_counts.varies(case) else 0
        """The number of replicas that was asked for last, or 0 for the default."""
        for machine in self.world.nodes.values():
            durability = REPLICATED if self.story.is_replicated else machine.config.durability
            machine.config = replace(machine.config, lease_ms=LEASE_MS, durability=durability, replicas=self.replicas)
        self.stirred_s = 0.0
        """When the last event began or ended. Readers look more often after that."""
        self.replaced_s = 0.0
        """When a command that replaces the model last ended. A reader then needs a few round trips to follow it."""
        self.replacements = 0
        """How many such commands are running."""
        self._programs: list[Program] = []
        self._clients: list[SimulatedClient] = []

    @property
    def now_s(self) -> float:
        return self.world.now_s

    def tell(self, line: str) -> None:
        line = line.replace(f"{self.root}/", "")
        self.plot.script.append(f"{self.now_s:6.2f} s  {line}")
        self.world.trace.add("story", line)

    def reach(self, state: str) -> None:
        self.world.counts[state] += 1

    def waive(self, check: str) -> None:
        waive(self.world.counts, check)

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        self.world.scheduler.after(round(seconds * SECOND_US), action)

    def begin(self, name: str, work: Callable[[], None]) -> Program:
        self._programs.append(Program(self.world.scheduler, name, work))
        return self._programs[-1]

    def new_client(self, name: str, policy: PullPolicy = PullPolicy.LEAST_OUTSTANDING) -> SimulatedClient:
        """Return the client of a new process, which has not connected yet."""
        servers = [address_of(node) for node in self.world.nodes]
        client = SimulatedClient(self.world, f"{name} (process {len(self._clients)})", servers, policy=policy)
        client.timeout = TIMEOUT_S
        self._clients.append(client)
        return client

    @contextlib.contextmanager
    def client(self, name: str, policy: PullPolicy = PullPolicy.LEAST_OUTSTANDING) -> Iterator[SimulatedClient]:
        """Connect a process that ends with the block."""
        client = self.new_client(name, policy)
        try:
            client.connect()
            yield client
        except Exception:
            client.kill()
            raise
        client.kill()

    def play(self, main: Callable[[], None], limit_s: float) -> None:
        """Simulate until `main` has ended."""
        program = self.begin("story", main)
        while not program.finished:
            if not self.world.scheduler.step(round(limit_s * SECOND_US)):
                raise Violated(f"progress: the story has not ended after {limit_s:g} s")

    def close(self) -> None:
        for program in self._programs:
            program.stop()
        for client in self._clients:
            client.kill()
        self.world.close()
