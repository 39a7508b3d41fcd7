"""Training between hosts, where connections limit their windows: the network benchmark at a small size."""

import pytest

from benchmarks.network import disturbances
from benchmarks.network.systems import Ours, Setting
from paramserver.lab.hosts import Hosts, unavailable

pytestmark = pytest.mark.skipif(unavailable() is not None, reason=str(unavailable()))


@pytest.mark.slow
def test_a_stalled_worker_an_old_worker_and_lost_packets_leave_the_weights_exact():
    setting = Setting(workers=2, servers=1, model_mb=4, mbit=200)
    with (
        Hosts(4, mbit=setting.mbit) as hosts,
        disturbances.old_release() as old,
        Ours(hosts, setting, tls=True) as ours,
    ):
        trial = disturbances.Trial(ours, setting, steps=1)
        trial.stalled("stopped", trickles=False)
        trial.stalled("trickling", trickles=True)
        trial.plain("old", ours.open([0], None, old))
        trial.lossy("lossy")
    assert [row["exact"] for row in trial.rows] == [True] * 4
