"""Runs the network benchmark at a small size, between hosts whose connections limit their windows."""

import pytest

from benchmarks.network import disturbances
from benchmarks.network.systems import Ours, Setting
from paramserver.lab.hosts import Hosts, unavailable

pytestmark = pytest.mark.skipif(unavailable() is not None, reason=str(unavailable()))


def test_stalls_old_worker_and_packet_loss_leave_weights_exact():
    """Four trials use a stopped worker, a very slow worker, an older release and a lossy link. All results are
    exact.
    """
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
