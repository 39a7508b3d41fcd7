"""Lets a server miss an update in a way that its version or its log does not show, and checks what readers get.

The story's own readers have usually seen the update, and their handles never go back. These events therefore add
readers that have read nothing yet.
"""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Callable, Sequence
from functools import partial

from paramserver.errors import DeadlineExceeded, Unavailable
from paramserver.lab.simulation.online import counter
from paramserver.lab.simulation.online.events import Level
from paramserver.lab.simulation.online.job import Job
from paramserver.lab.simulation.online.operators import Operators
from paramserver.lab.simulation.online.producer import Producer
from paramserver.lab.simulation.online.readers import read
from paramserver.lab.simulation.online.servers import DURATIONS_S, Servers
from paramserver.lab.simulation.online.stage import FOUNDERS, Stage
from paramserver.lab.simulation.unattended.programs import sleep, wait_until
from paramserver.server.membership.startup import CONNECT_S
from paramserver.worker.pull.replicas import PullPolicy

PREPARED, OVER_GRPC = PullPolicy.LEAST_OUTSTANDING, PullPolicy.ROUND_ROBIN
"""Only prepared lookups are quorum reads. Lookups over gRPC ask each part separately, so they find half a step."""
TIMEOUT_S = 0.3
QUIET_S = 0.4
"""More than the followers need to apply their complete logs, and than a restarted server needs to meet its peers."""
LAG_S = 1.5
"""How long a server is cut off before the reads. The others have time to elect leaders and to accept updates."""
READING_S = 0.7
STARTING_S = CONNECT_S + 0.1
"""After this time, a server that reaches no peer serves its clients."""


class Laggards:
    def __init__(self, stage: Stage, servers: Servers, job: Job, operators: Operators, producer: Producer) -> None:
        self._stage, self._servers, self._job = stage, servers, job
        self._operators, self._producer = operators, producer

    def edit_during_step(self, source: random.Random) -> None:
        """One server misses an edit, and the next step reaches only some parts (R14 second-reads)."""
        levels = Level.LINEARIZABLE, Level.LINEARIZABLE, Level.FRESH
        self._producer.hold(QUIET_S + LAG_S + READING_S)
        start_reading = self._open_readers(source, [OVER_GRPC] * 4 + [PREPARED] * 2, levels)
        sleep(QUIET_S)
        self._servers.cut_off(source, LAG_S + QUIET_S + READING_S)
        for _ in range(2):  # The step must reach the part that has an edited row.
            self._operators.edit_row(source)
        wait_until(self._operators.are_idle, LAG_S)
        self._job.interrupt_push(source)
        self._producer.add_event()
        if wait_until(self._has_half_a_step, QUIET_S):
            self._stage.reach("reads of an edit during half a step")
        start_reading()
        sleep(READING_S)

    def _has_half_a_step(self) -> bool:
        world, versions = self._stage.world, set()
        for group in world.groups[1:]:
            if (leader := world.leader(group)) is not None:
                shards = leader.parts.groups.hosted[group].machine.shards.values()
                counting = (one for one in shards if one.info.create.spec.name == counter.NAME)
                versions |= {one.block_versions[-1].version for one in counting}
        return self._stage.story.mode == "bsp" and len(versions) > 1

    def run_older_copy(self, source: random.Random) -> None:
        """One server misses a push, and another returns on a copy from before it (R11 quorum-reads)."""
        stage, servers = self._stage, self._servers
        is_calm = wait_until(servers.are_calm, DURATIONS_S[-1])
        machines = [machine for machine in stage.world.nodes.values() if machine.handles]
        if not is_calm or len(machines) < FOUNDERS:
            stage.waive("an older copy, because too few servers were running")
            return
        copied, behind = source.sample(machines, 2)
        start_reading = self._open_readers(source, [PREPARED] * 4, [Level.LINEARIZABLE])
        self._producer.hold(2 * QUIET_S)
        sleep(QUIET_S)
        older = servers.copy_directory(copied)
        sleep(QUIET_S)
        servers.isolate(behind, LAG_S + STARTING_S + READING_S)
        self._producer.add_event()
        sleep(LAG_S)
        if copied.running:
            servers.run_on_copy(copied, older, STARTING_S + READING_S)
            stage.reach("reads beside an older copy")
        sleep(STARTING_S)
        if source.random() < 0.7:  # Readers then find only the two servers that lack the push.
            servers.kill(source)
        start_reading()
        sleep(READING_S)

    def _open_readers(
        self, source: random.Random, policies: Sequence[PullPolicy], levels: Sequence[Level]
    ) -> Callable[[], None]:
        """Start a reader for each policy. Each opens the model now, and reads once after the returned call."""
        stage, signals = self._stage, list[bool]()

        def run(policy: PullPolicy, level: Level) -> None:
            with contextlib.suppress(DeadlineExceeded, Unavailable), stage.client("a new reader", policy) as client:
                model = client.model(counter.NAME)
                wait_until(lambda: signals, math.inf)
                read(stage, model, client.name, level, dense=False, timeout_s=TIMEOUT_S)

        for policy in policies:
            stage.begin("a new reader", partial(run, policy, source.choice(levels)))
        return partial(signals.append, True)
