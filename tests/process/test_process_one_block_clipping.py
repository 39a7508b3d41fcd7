"""A leader clips a model of one block without reporting its sum, which old and new workers must accept."""

import sys

import numpy as np

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.compat.archives import UNPACKED, environment_of, previous_release
from tests.process.small import SMALL
from tests.process.timeouts import CALM

WORKER = """
import sys
import numpy as np
import paramserver
from paramserver.worker.api.model.model import steps_of

servers, rank, release = sys.argv[1], int(sys.argv[2]), sys.argv[3]
assert paramserver.__file__.startswith(release) == (rank == 0)
initial = {"w": np.zeros(2, np.float32)}
with paramserver.connect(servers, timeout=100) as client, client.model(
    "clipped", initial, initial=initial, optimizer=paramserver.sgd(1.0), max_grad_norm=1.0, ranks=2, rank=rank
) as model:
    steps, gradient = steps_of(model), np.float32([[6, 0], [0, 8]][rank])
    for step in model.steps(4):
        if step >> rank & 1:  # No rank, each rank and both ranks begin a step that they could still withdraw.
            opened = steps.result(steps.begin(None, None, hold=True))
            opened.buffer["w"][:] = gradient
            opened.put("w")
            opened.finish(partial=False, timeout=None).result()
        else:
            model.push_pull({"w": gradient}).result()
        assert model.grad_norm == 5
"""


def test_an_older_and_a_current_worker_clip_identically_on_both_releases():
    """An old and a current worker train together, first on an old server and then on a current one. Both runs reach
    the expected weights and are bit-identical.
    """
    releases, results = (environment_of(previous_release()), {}), []
    for release in releases:
        with Cluster(1, options=ServerOptions(flags=(*SMALL.flags, *CALM), environment=release)) as cluster:
            command = [sys.executable, "-c", WORKER, cluster.endpoints]
            workers = [
                cluster.start_child(f"rank {rank}", [*command, str(rank), str(UNPACKED)], environment)
                for rank, environment in enumerate(releases)
            ]
            for worker in workers:
                assert worker.wait(100) == 0, worker.output()
            with paramserver.connect(cluster.endpoints, timeout=100) as client:
                results.append(client.model("clipped").pull(version=4)["w"])
    assert results[0].tobytes() == results[1].tobytes()
    np.testing.assert_allclose(results[1], [-2.4, -3.2], rtol=1e-5)
