"""A worker with the default timeout waits for a server that needs longer than that timeout to start."""

import os
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import paramserver
from paramserver.errors import DeadlineExceeded
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.transport.retry import DefaultTimeout

SLOW_READS = """
import os, time
def pread(*arguments, read=os.pread):
    if os.path.exists({flag!r}):
        time.sleep(0.2)
    return read(*arguments)
os.pread = pread
"""


def test_a_step_and_a_new_client_wait_while_the_server_reads_its_log(tmp_path, caplog):
    """Reads stay slow until a longer, explicit timeout has expired. The calls with a default timeout then succeed."""
    flag, zeros, ones = tmp_path / "slow", {"w": np.zeros(4, np.float32)}, {"w": np.ones(4, np.float32)}
    (tmp_path / "sitecustomize.py").write_text(SLOW_READS.format(flag=str(flag)))
    options = ServerOptions(environment={"PYTHONPATH": f"{tmp_path}:{os.environ.get('PYTHONPATH', '')}"})
    with Cluster(1, options=options) as cluster, paramserver.connect(cluster.endpoints) as client:
        model = client.model("m", zeros, optimizer=paramserver.sgd(1), rank=0, initial=zeros)
        for _ in model.steps(150):
            model.push_pull(ones).result()
        cluster.kill(1)
        flag.touch()
        cluster.start_server(1, wait=False)
        cluster.wait_for(lambda: "is starting" in str(cluster.status(1)), "the start", poll_s=0.1)
        with ThreadPoolExecutor() as pool:
            step = model.push_pull(ones, timeout=DefaultTimeout(6))
            other = pool.submit(paramserver.connect, cluster.endpoints, timeout=DefaultTimeout(6))
            with pytest.raises(DeadlineExceeded, match="within 7 s"):
                client.models(timeout=7)
            flag.unlink()
            other.result().close()
        assert step.result()["w"][0] == -151
    assert f"step 150 of 'm' is waiting for the servers to recover: {cluster.endpoints} is reading" in caplog.text
