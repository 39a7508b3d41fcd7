"""One simulated server with three data groups and no faults, for tests of what the public API does.

It has the real servers' components and the real client, but no sockets, files or real time. A test therefore takes the
same course in every run, and waits for a lease or a timeout at no cost.
"""

import itertools
from dataclasses import replace

from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.cluster import SimulationOptions
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.schedule import MS
from paramserver.lab.simulation.unattended.clients import SimulatedAdmin, SimulatedClient
from paramserver.lab.simulation.unattended.fleet import Fleet
from paramserver.lab.simulation.unattended.programs import SECOND_US, Program, wait_until
from paramserver.lab.simulation.unattended.scenario import ELECTION_TIMEOUT_MS, HEARTBEAT_MS, Place
from paramserver.lab.simulation.unattended.world import World
from paramserver.server.config import NodeConfig
from paramserver.worker.transport.retry import JITTER

MEMORY_BYTES = 16 << 30
PATIENT_S = 300
"""The limit for a test, in simulated seconds."""


class SimulatedCluster:
    """Code that waits for the cluster must be called through `run`. The directory's conftest does so for each test."""

    def __init__(self, nodes=1, groups=3):
        runtime = NodeConfig(heartbeat_ms=HEARTBEAT_MS, election_timeout_ms=ELECTION_TIMEOUT_MS).runtime_options()
        options, profile = SimulationOptions(runtime=runtime), Profile(delay_us=(100, MS), sync_us=(100, MS))
        case = Case(
            seed=0, nodes=nodes, groups=groups, replicas=min(3, nodes), profile=profile, plan=(), options=options
        )
        self._world = World(case, founders=nodes)
        self._fleet = Fleet(self._world, [Place()] * nodes)
        for machine in self._world.nodes.values():
            machine.config, machine.memory = replace(machine.config, lease_ms=NodeConfig().lease_ms), MEMORY_BYTES
        self._programs, self._clients, self._numbers = [], [], itertools.count(1)
        JITTER.seed(0)

    def start(self):
        self._fleet.start_cluster()

    def close(self):
        for program in self._programs:
            program.stop()
        for client in self._clients:
            client.kill()
        self._world.close()

    def run(self, work):
        """Simulate until `work` has ended. Return its result, or raise its exception."""
        scheduler, outcome = self._world.scheduler, self.start_thread(work)
        deadline_us = scheduler.now_us + PATIENT_S * SECOND_US
        while not outcome.done():
            if not scheduler.step(deadline_us):
                raise Violated(f"the test has not ended after {PATIENT_S} simulated seconds")
        return outcome.result()

    def start_thread(self, work, *arguments):
        """Start `work` beside its caller, as `Executor.submit` would."""
        outcome = Outcome()
        name = f"thread {next(self._numbers)}"
        self._programs.append(Program(self._world.scheduler, name, lambda: outcome.record(work, *arguments)))
        return outcome

    def together(self, work, *iterables):
        """Return the results of concurrent calls, as `Executor.map` would."""
        outcomes = [self.start_thread(work, *arguments) for arguments in zip(*iterables, strict=True)]
        return [outcome.result() for outcome in outcomes]

    def connect(self, name="", **options):
        client = SimulatedClient(self._world, name or f"client {next(self._numbers)}", self._world.hosts(), **options)
        self._clients.append(client)
        client.connect()
        return client

    def admin(self):
        return SimulatedAdmin(self.connect(), self._world.hosts())

    def cut_off(self, machines):
        return self._fleet.cut_off(machines)

    @property
    def machines(self):
        return list(self._world.nodes.values())


class Outcome:
    """The future of a simulated thread."""

    def __init__(self):
        self._done, self._result, self._error = False, None, None

    def record(self, work, *arguments):
        try:
            self._result = work(*arguments)
        except BaseException as error:  # pytest's failures are not instances of `Exception`.
            self._error = error
        self._done = True

    def done(self):
        return self._done

    def exception(self):
        assert self._done or wait_until(self.done, PATIENT_S, poll_s=0.005)
        return self._error

    def result(self):
        if error := self.exception():
            raise error
        return self._result
