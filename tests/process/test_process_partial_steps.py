"""A model abandoned in the middle of a step is saved at its last complete step (R4 pinned-step)."""

from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster
from paramserver.worker.checkpoint import files
from tests.process.small import SMALL
from tests.process.unfinished_helpers import COMPLETE, KINDS, NAMES, abandon, create, train

COMPAT = Path(__file__).parents[1] / "compat" / "checkpoint-3.npz"


@pytest.mark.timeout(240)
def test_an_abandoned_model_is_saved_backed_up_and_resumed(tmp_path: Path) -> None:
    """A step reaches only three of four blocks. Training resumes bit-identically from a checkpoint and from a
    backup.
    """
    backup = str(tmp_path / "backup")
    with Cluster(3, options=SMALL) as cluster, paramserver.connect(cluster.endpoints, timeout=100) as client:
        expected = {}
        for kind in KINDS:
            with create(client, f"{kind}-reference", kind) as model:
                expected[kind] = train(model, COMPLETE), train(model, COMPLETE + 3)
            abandon(client, kind)
        created = cluster.command("backup", "create", backup, timeout_s=100)
        assert created.returncode == 0, created.stderr
        assert f"plain: version {COMPLETE} (the last complete step" in created.stdout + created.stderr

        saved = client.save("plain", tmp_path / "plain.npz", step=COMPLETE)
        assert saved.step == COMPLETE
        with np.load(saved.path) as arrays:
            reader = client.model("plain")
            complete = reader.pull()
            assert reader.pull(if_newer_than=COMPLETE) is client.model("plain").pull(if_newer_than=COMPLETE) is None
            assert complete.digest() == expected["plain"][0]
            assert all(np.array_equal(arrays[name], complete[name]) for name in NAMES)
        assert files.read(Path(saved.path)).unfinished.blocks == ((0, 3),)
        for name, path in (("copy", saved.path), ("stored", COMPAT)):
            assert client.load(path, name=name).step == COMPLETE
            with client.model(name, rank=0) as model:
                assert (train(model, COMPLETE), train(model, COMPLETE + 3)) == expected["plain"]

    with Cluster(1, options=SMALL) as cluster, paramserver.connect(cluster.endpoints, timeout=100) as client:
        for _ in range(2):  # The second restore finds everything in place.
            restored = cluster.command("backup", "restore", backup, timeout_s=100)
            assert restored.returncode == 0, restored.stderr
        for kind in KINDS:
            with client.model(kind, rank=0) as model:
                assert (train(model, COMPLETE), train(model, COMPLETE + 3)) == expected[kind]
