"""A cluster that mixes the C extension and NumPy stays bit-identical, even with NaNs (S13 deterministic-arithmetic)."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster
from paramserver.lab.final import read_final
from paramserver.numerics import kernels
from tests.process.small import SMALL
from tests.process.training import PATIENT_S

ELEMENTS, STEPS = 20_011, 4
CHOICES = {1: "auto", 2: "numpy", 3: "baseline"}


@pytest.mark.usefixtures("no_forks")
def test_replicas_with_different_kernels_agree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three servers with different kernels apply random bit patterns with AdamW. Their digests are equal, and the
    weights match the reference.
    """
    draw, optimizer = np.random.default_rng(3), paramserver.adamw()
    expected, state = draw.standard_normal(ELEMENTS, np.float32), optimizer.first_state(ELEMENTS)
    cluster = Cluster(3, folder=tmp_path, options=SMALL)
    try:
        for node, choice in CHOICES.items():
            monkeypatch.setenv(kernels.VARIABLE, choice)
            cluster.start_server(node, wait=False)
        cluster.await_ready(CHOICES)
        cluster.await_leaders(range(4))
        with paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
            settings = {"ranks": 1, "rank": 0, "block_bytes": 16384, "non_finite": paramserver.NonFinite.ALLOW}
            model = client.model("m", {"w": (ELEMENTS,)}, optimizer=optimizer, initial={"w": expected}, **settings)
            for _ in range(STEPS):
                gradient = draw.integers(0, 1 << 32, ELEMENTS, np.uint32).view(np.float32)
                weights = model.push_pull({"w": gradient}).result()
                with np.errstate(all="ignore"):
                    expected, state = optimizer.textbook(expected, gradient, state, optimizer.learning_rate)
        assert np.isnan(expected).any()
        expected[np.isnan(expected)] = np.nan
        assert weights.flat.tobytes() == expected.tobytes()
        assert read_final(cluster, "m", STEPS).versions == {STEPS}

        nodes = {
            node["node"]: node
            for node in json.loads(cluster.command("status", "--json", "--timeout", "30").stdout)["nodes"]
        }
        assert nodes[1]["kernels"] != "numpy"
        assert (nodes[2]["kernels"], nodes[3]["kernels"]) == ("numpy", "baseline")
        digests = [[group["blocks"] for group in node["groups"]] for node in nodes.values()]
        assert any(digests[0])
        assert digests[0] == digests[1] == digests[2]
        assert [node["alarms"] for node in nodes.values()] == [[], [], []]
    finally:
        cluster.close()
