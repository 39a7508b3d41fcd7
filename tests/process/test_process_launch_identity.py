"""The launchers of several machines agree on the number of their launch."""

from __future__ import annotations

from paramserver.cli.jobs.launcher.rendezvous import JobSettings, Rendezvous
from paramserver.lab.cluster import Cluster


def test_replacement_joins_running_launch_and_next_job_starts_new_one():
    """A launcher that replaces a failed one keeps the launch number. The number rises after a launcher has finished
    or all have failed.
    """
    launchers = []

    def join(node_rank):
        servers = cluster.endpoints.split(",")
        settings = JobSettings(servers, False, 2, node_rank, "job", f"host{node_rank}", "-n 1", 60, 2, [__file__])
        launchers.append(Rendezvous(settings, print))
        launchers[-1].join()
        return launchers[-1]

    with Cluster(1) as cluster:
        try:
            fast, failed = join(0), join(1)
            failed.leave(False, 0)
            slow = join(1)
            assert fast.launch == failed.launch == slow.launch > 0

            fast.leave(True, 0)
            following = join(0)
            assert following.launch > slow.launch
            slow.leave(True, 0)
            last = join(1)
            assert last.launch == following.launch

            following.leave(False, 0)
            last.leave(False, 0)
            assert join(1).launch > last.launch
        finally:
            for launcher in launchers:
                launcher._client.close()
