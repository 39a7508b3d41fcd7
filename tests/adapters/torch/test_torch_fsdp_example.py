"""`examples/elastic_training/diloco_fsdp.py` under `torchrun`, as its docstring describes."""

from __future__ import annotations

import math
import os
import re
import signal
from pathlib import Path

import pytest

from paramserver.lab.cluster import Cluster
from paramserver.processes.child import completed
from tests.adapters.forked.python import python

EXAMPLE = str(Path(__file__).parents[3] / "examples/elastic_training/diloco_fsdp.py")
TORCHRUN = [python(), "-m", "torch.distributed.run", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
WAIT_S = 240.0
SYNC_EVERY = 10


@pytest.mark.timeout(2 * WAIT_S)
@pytest.mark.long  # test_torch_groups.py and test_torch_shares.py kill and resize groups in CI.
def test_a_killed_group_returns_with_another_size_and_the_saved_model_loads(tmp_path):
    """A group of two is killed while another group continues. A new group of one then resumes the schedule.

    The saved weights reproduce the final training loss.
    """
    with Cluster(1) as cluster:
        environment = {"PARAMSERVER_SERVERS": cluster.endpoints, "GLOO_SOCKET_IFNAME": "lo", "CUDA_VISIBLE_DEVICES": ""}
        groups = []

        def start(size, rounds=1_000_000):
            command = [*TORCHRUN, "--local-addr=127.0.0.1", f"--nproc-per-node={size}", EXAMPLE]
            command += [f"--rounds={rounds}", f"--sync-every={SYNC_EVERY}"]
            groups.append(cluster.start_child(f"group {len(groups)}", command, environment))
            return groups[-1]

        def last_round():
            return int(re.findall(r"^round (\d+):", survivor.output(), re.MULTILINE)[-1])

        try:
            victim, survivor = start(2), start(1)
            for group in groups:
                group.await_line("round ", WAIT_S)
            os.kill(int(re.findall(r"\d+", victim.await_line("pid ", WAIT_S))[0]), signal.SIGKILL)
            assert victim.wait(WAIT_S) != 0
            killed_in = last_round()
            cluster.wait_for(lambda: last_round() >= killed_in + 2, "rounds without the killed group", WAIT_S)
            survivor.terminate()

            completed_rounds = last_round()
            rounds = completed_rounds + 3
            returned = start(1, rounds)
            assert returned.wait(WAIT_S) == 0, returned.last_words()
        finally:
            for group in groups:
                group.terminate()  # torchrun ends its processes after SIGTERM, but not after SIGKILL
        step, rate = map(float, re.findall(r"group of 1 starts at step (\d+), lr (\S+)", returned.output())[0])
        assert step >= completed_rounds * SYNC_EVERY
        assert rate == pytest.approx(3e-3 * (1 + math.cos(math.pi * step / (rounds * SYNC_EVERY))) / 2, rel=0.01)
        file = str(tmp_path / "model.safetensors")
        assert cluster.command("model", "save", "diloco-fsdp", file, "--weights-only").returncode == 0
        trained = float(returned.await_line(f"round {rounds}:", WAIT_S).split()[-1])

    evaluated = completed([python(), EXAMPLE, "--evaluate", file], WAIT_S)
    assert evaluated.returncode == 0, evaluated.stderr
    assert float(evaluated.stdout.split()[-1]) == pytest.approx(trained, abs=1e-3)
    assert trained < math.log(128)
