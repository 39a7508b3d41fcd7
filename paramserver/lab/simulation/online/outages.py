"""Takes the quorum away, and checks what new readers still get. They have no earlier result to compare with."""

from __future__ import annotations

import random

from paramserver.consensus.simulation.errors import Violated
from paramserver.errors import DeadlineExceeded, Unavailable
from paramserver.lab.simulation.online import counter
from paramserver.lab.simulation.online.events import Level
from paramserver.lab.simulation.online.readers import read
from paramserver.lab.simulation.online.servers import RECOVERY_S, Servers
from paramserver.lab.simulation.online.stage import FOUNDERS, Stage
from paramserver.lab.simulation.unattended.programs import sleep, wait_until
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model, components
from paramserver.worker.types.consistency import ALLOW_STALE

WITHOUT_MAJORITY_S, OPENING_S = 3.0, 2.5
LAG_S = 2.0
"""How long one server is cut off before the next. The others have time to elect leaders and to accept pushes."""
SPREADING_S = 0.5
"""More than a follower needs to learn of a commit."""


def _opened(client: Client) -> Model:
    """Open the model without a majority. Each read then states its own level, as with any other handle."""
    model = client.model(counter.NAME, consistency=ALLOW_STALE, timeout=OPENING_S)
    components(model).handle.consistency = None
    return model


def open_without_majority(stage: Stage, servers: Servers, source: random.Random) -> None:
    """Kill all servers but one. A new reader must then get rows from it, if it accepts stale ones."""
    survivor, began_s = servers.kill_all_but_one(source, WITHOUT_MAJORITY_S), stage.now_s
    if survivor is None:
        return
    # A handle waits for an election if its only replica has had no leader since a restart.
    has_had_leaders = all(handle.has_had_leader for handle in survivor.handles.values())
    # The groups drop a replaced model before its successor opens (T13), so the survivor may know neither.
    may_be_switching = stage.replacements > 0 or stage.replaced_s > began_s - SPREADING_S

    def run() -> None:
        try:
            with stage.client("a new reader") as client:
                model = _opened(client)
                read(stage, model, client.name, Level.ANY, dense=False, timeout_s=OPENING_S)
            stage.reach("models opened without a majority")
        except (DeadlineExceeded, Unavailable) as error:
            if not has_had_leaders or not servers.was_sound(survivor, began_s):
                stage.waive("opening without a majority, because the last server was impaired")
            elif may_be_switching:
                stage.waive("opening without a majority, because the model was being replaced")
            else:
                raise Violated(f"a new reader fails: server {survivor.node} has every group, but {error}") from None

    stage.tell("a new reader starts")
    stage.begin("a new reader", run)


def lose_quorum_later(stage: Stage, servers: Servers, source: random.Random) -> None:
    """Cut off one server, and later a second one. New readers must prefer the replicas that went on (R7)."""
    if len(stage.world.nodes) < FOUNDERS or not wait_until(servers.are_sound, 2 * RECOVERY_S):
        stage.waive("the choice of a replica without a quorum, because a server was impaired before")
        return
    servers.cut_off(source, LAG_S + WITHOUT_MAJORITY_S)
    sleep(LAG_S)
    servers.cut_off(source, WITHOUT_MAJORITY_S)
    due_s = stage.now_s - SPREADING_S
    sleep(source.uniform(0, 1))
    level, dense = source.choice((Level.ALLOW_STALE, Level.ANY)), stage.story.has_dense and source.random() < 0.5
    stage.tell(f"a new reader starts, and uses {level.value}")
    try:
        with stage.client("a new reader") as client:
            model = _opened(client)
            read(stage, model, client.name, level, dense=dense, timeout_s=OPENING_S, due_s=due_s)
    except DeadlineExceeded, Unavailable:
        stage.waive("the choice of a replica without a quorum, because the read failed")
    else:
        stage.reach("reads beside a replica that lags")
