"""A server frees deleted models and closed streams without the cycle collector, which it rarely runs (R8 no-cycles)."""

import os
import signal
import sys
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster
from paramserver.processes.child import Child
from tests.process.small import SMALL

SERVER = """
import gc, runpy, signal, sys
from paramserver.server.lanes.pool import LaneThreadPool, PolledLane
from paramserver.server.lanes.outbox import StreamOutbox
from paramserver.server.lanes.pulls import ServedPullLane
from paramserver.server.shard.machine.state import Shard

LARGE = Shard, StreamOutbox, ServedPullLane, PolledLane

def report(*_):
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    large = {type(one).__name__ for one in gc.garbage if isinstance(one, LARGE)}
    sys.stdout.write(" ".join(["garbage", *sorted(large)]) + "\\n")

LaneThreadPool.__init__.__defaults__ = (int(sys.argv.pop(1)),)
signal.signal(signal.SIGUSR1, report)
gc.disable()
runpy.run_module("paramserver", run_name="__main__")
"""


@pytest.mark.parametrize("dedicated_lanes", [32, pytest.param(0, marks=pytest.mark.long)])
def test_deleted_models_and_closed_streams_leave_no_reference_cycles(dedicated_lanes: int, tmp_path: Path) -> None:
    """Clients create, train, read and delete models, one of them while it is open. The server's collector is off.
    When it finally runs, it finds none of the objects that hold weights, frames or connections.
    """
    cluster = Cluster(1, folder=tmp_path, options=SMALL)
    command = [sys.executable, "-c", SERVER, str(dedicated_lanes), *cluster.servers[1].command[3:]]
    server = cluster.servers[1] = Child("server", command, tmp_path / "log")
    weights, rows = {"w": np.ones(2**16, np.float32)}, (np.arange(100), np.ones((100, 4), np.float32))
    tables = {"t": paramserver.table(4, paramserver.adagrad(0.1), max_rows=100)}
    with cluster:
        for mode, force in (paramserver.bsp(), False), (paramserver.bsp(), True), (paramserver.asp(), False):
            with paramserver.connect(cluster.endpoints, timeout=60) as client:
                sgd = paramserver.sgd(0.1)
                model = client.model(
                    "m", weights, optimizer=sgd, tables=tables, mode=mode, rank=0, ranks=1, initial=weights
                )
                model.tables["t"].lookup(rows[0])
                model.push_pull(weights, rows={"t": rows}).result()
                model.pull()
                if not force:
                    model.close()
                client.delete("m", force=force)
        os.kill(server.pid, signal.SIGUSR1)
        assert server.await_line("garbage", 60) == "garbage"
