"""Plants the causes of slow steps in a real job, one after another. The verdict must name each of them."""

import contextlib
import json
import sys
import threading
import time
from pathlib import Path

import pytest

from paramserver.lab.chaos import cpu_quota
from paramserver.lab.cluster import Cluster, ServerOptions, wait_for
from tests.process.jobs import job_of
from tests.process.small import SMALL

RANKS = 3
COMPUTE_S = 0.06
WITHIN_S = 30
TIMEOUTS = ("--election-timeout-ms", "4000", "--heartbeat-ms", "200")


class Job:
    def __init__(self, cluster):
        self._cluster = cluster
        for rank in range(RANKS):
            self._order(rank)
            arguments = [cluster.endpoints, rank, RANKS, self._file(rank)]
            script = Path(__file__).with_name("paced_worker.py")
            cluster.start_child(f"rank {rank}", [sys.executable, str(script), *map(str, arguments)])

    def _file(self, rank):
        return self._cluster.folder / f"orders-{rank}.json"

    def _order(self, rank, compute_s=COMPUTE_S, bytes_per_s=0):
        draft = self._file(rank).with_suffix(".new")
        draft.write_text(json.dumps({"compute_s": compute_s, "bytes_per_s": bytes_per_s}))
        draft.replace(self._file(rank))

    @contextlib.contextmanager
    def slow_worker(self, rank, **order):
        self._order(rank, **order)
        yield
        self._order(rank)

    @contextlib.contextmanager
    def slow_disks(self):
        for node in self._cluster.addresses:
            self._cluster.faults(node).disk(slow_ms=100)
        yield
        for node in self._cluster.addresses:
            self._cluster.faults(node).disk(slow_ms=0)

    @contextlib.contextmanager
    def starved_servers(self):
        with contextlib.ExitStack() as stack:
            for server in self._cluster.servers.values():
                stack.enter_context(cpu_quota.limited(server.pid, 0.05))
            yield

    @contextlib.contextmanager
    def paused_servers(self):
        """Let the servers run for 15 ms in every 200 ms. Unlike a CPU quota, this is no wait for a core."""
        ended = threading.Event()

        def throttle():
            while not ended.wait(0.015):
                for node in self._cluster.addresses:
                    self._cluster.pause(node)
                time.sleep(0.185)
                for node in self._cluster.addresses:
                    self._cluster.resume(node)

        thread = threading.Thread(target=throttle)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    def await_verdict(self, kind, rank=None):
        began_s = time.monotonic()

        def named():
            if job := job_of(self._cluster.endpoints, "job"):
                print(f"{kind} after {time.monotonic() - began_s:.0f} s: {job.bottleneck.text}; {job.times}")
                if (job.bottleneck.kind, job.bottleneck.rank) == (kind, rank):
                    return job
            return None

        return wait_for(named, f"the verdict {kind}", WITHIN_S, poll_s=2)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_verdict_names_each_planted_cause(tmp_path):
    """With the default timeouts, starved servers on a busy machine would keep electing leaders, and make no step."""
    options = ServerOptions(flags=(*SMALL.flags, *TIMEOUTS, "--groups", "1"))
    with Cluster(folder=tmp_path, options=options, faults=True) as cluster:
        cluster.await_leaders([0])
        job = Job(cluster)
        with job.slow_worker(2, compute_s=3 * COMPUTE_S):
            job.await_verdict("rank", 2)
        with job.slow_worker(0, compute_s=3 * COMPUTE_S):
            job.await_verdict("rank", 0)
        with job.slow_worker(1, bytes_per_s=1_500_000):
            job.await_verdict("link", 1)
        with job.slow_disks():
            job.await_verdict("disk")
        with job.starved_servers():
            assert "waits for a core" in job.await_verdict("cpu").bottleneck.text
        job.await_verdict("balanced")
        with job.paused_servers():
            assert "is paused" in job.await_verdict("cpu").bottleneck.text
        assert [(one.name, one.value) for one in job.await_verdict("balanced").scalars] == [("loss", 1.0)]
