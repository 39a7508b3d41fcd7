"""Leadership returns to each server after a rolling restart during training (C6 planned-transfer)."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.admin import status
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.process.raw_client import preferred_leaders
from tests.process.small import SMALL

ZEROS = {"w": np.zeros(6 * 1024, np.float32)}
RATE, MOMENTUM = 0.25, 0.5


class Ranks:
    """Two ranks that train until stopped, because no fixed number of steps is sure to outlast a transfer."""

    def __init__(self, *clients: paramserver.Client) -> None:
        optimizer = paramserver.momentum(RATE, MOMENTUM)
        self.models = [
            client.model("m", ZEROS, optimizer=optimizer, ranks=2, rank=rank, initial=ZEROS, block_bytes=4096)
            for rank, client in enumerate(clients)
        ]
        self.steps = 0
        self.stop = threading.Event()
        self.turn = threading.Event()
        """Cleared while a server starts, so that training does not compete with it for the CPU."""
        self.turn.set()

    def train(self) -> None:
        """Train, and check that both ranks' weights match a NumPy reference after each step."""
        draw, weights, velocity = np.random.default_rng(3), ZEROS["w"], ZEROS["w"]
        while self.turn.wait() and not self.stop.is_set():
            gradients = draw.standard_normal((2, weights.size), dtype=np.float32)
            pushed = [model.push_pull({"w": gradient}) for model, gradient in zip(self.models, gradients, strict=True)]
            velocity = velocity * np.float32(MOMENTUM) + (gradients[0] + gradients[1]) / np.float32(2)
            weights = weights - velocity * np.float32(RATE)
            for future in pushed:
                np.testing.assert_array_equal(future.result()["w"], weights)
            self.steps += 1


@pytest.mark.timeout(240)
def test_leadership_returns_to_restarted_servers_during_training(tmp_path: Path) -> None:
    """Each server is stopped and restarted in turn. It regains its groups, and every step matches the reference."""
    options = ServerOptions(flags=(*SMALL.flags, "--prefer-after-ms", "300"))
    with (
        Cluster(folder=tmp_path, options=options) as cluster,
        paramserver.connect(cluster.endpoints, timeout=100) as first_client,
        paramserver.connect(cluster.endpoints, timeout=100) as second_client,
        ThreadPoolExecutor(1) as thread,
    ):
        preferred = preferred_leaders(cluster)
        ranks = Ranks(first_client, second_client)
        assert {preferred[group] for group in ranks.models[0].groups} == set(cluster.servers)
        training = thread.submit(ranks.train)

        def await_steps() -> None:
            enough = ranks.steps + 2  # One step may already be in flight.
            cluster.wait_for(lambda: training.done() or ranks.steps >= enough, f"step {enough}", 100)
            assert not training.done(), training.result()

        def await_return(node: int) -> None:
            mine = {(group, node) for group, first in preferred.items() if first == node}
            cluster.wait_for(
                lambda: mine <= status.leaders(cluster.statuses()).items(), f"node {node} to lead", 60, poll_s=0.1
            )

        try:
            await_steps()
            for node in cluster.servers:
                cluster.terminate(node)
                await_steps()  # Other nodes now lead, so the return requires a transfer.
                ranks.turn.clear()
                cluster.start_server(node)
                ranks.turn.set()
                await_return(node)
            await_steps()
        finally:
            ranks.stop.set()
            ranks.turn.set()
        training.result()
