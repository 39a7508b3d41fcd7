"""A full table stops its job without losing an update, under faults and across an upgrade (T14 full-tables)."""

from contextlib import closing

import numpy as np
import pytest

from paramserver import errors
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.server.features import FULL_TABLES
from tests.process.table_limits_helpers import KEYS, step, tables
from tests.simulation.api.cluster import SimulatedCluster
from tests.simulation.full_tables import run_job
from tests.simulation.seeds import new_seeds


@pytest.mark.parametrize("seed", range(4))
def test_a_job_that_grows_its_table_equals_one_with_a_large_table(seed):
    """The four seeds cover synchronous, asynchronous, elastic and stale synchronous training."""
    assert run_job(seed)["full"]


@pytest.mark.parametrize("seed", new_seeds("full tables"))
def test_a_new_seed_of_full_tables_passes(seed):
    run_job(seed)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_many_seeds_pass_and_leave_half_a_step():
    assert sum(run_job(seed)["half a step"] for seed in range(4, 64)) > 10


def test_a_running_job_stops_dropping_keys_when_the_last_server_is_upgraded(caplog):
    """While one server lacks the feature, all replicas drop new keys. Afterwards, that server cannot be downgraded."""
    with closing(SimulatedCluster(nodes=3, groups=1)) as cluster:
        *others, last = cluster.machines
        newer = dict(last.features)
        older = last.features = {name: digest for name, digest in newer.items() if name != FULL_TABLES}

        def peers_after_restart(features):
            last.kill("the test")
            sleep(1)
            last.features = features
            last.start()
            sleep(5)
            return sum(last.node in machine.server.transport.connected for machine in others)

        def work():
            client = cluster.connect()
            model = client.model("m", tables=tables(100), rank=0)
            assert np.count_nonzero(step(model)) == 100
            assert "training continues until all servers are upgraded" in caplog.text
            for name in ("m", "new"):
                with pytest.raises(errors.FailedPrecondition, match=FULL_TABLES):
                    client.model(name, tables=tables(100, when_full="drop"))
            assert peers_after_restart(newer) == 2
            assert set(step(model, KEYS[model.tables["ids"].contains(KEYS)])) == {-2}
            with pytest.raises(errors.TableFull):
                step(model)
            assert peers_after_restart(older) == 0

        cluster.run(cluster.start)
        cluster.run(work)
