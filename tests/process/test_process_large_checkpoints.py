"""A large checkpoint passes through files instead of memory, and has the same contents as a small one."""

import tracemalloc

import numpy as np
import pytest

import paramserver
from paramserver.errors import CheckpointError
from paramserver.lab.cluster import Cluster
from paramserver.worker.checkpoint import blocks, file_flat, files
from tests.process.unfinished_helpers import COMPLETE, abandon, train

SUFFIXES = (".safetensors", ".npz")


@pytest.fixture(scope="module")
def client():
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


@pytest.fixture
def large(monkeypatch):
    """Treat every checkpoint as too large for memory."""
    monkeypatch.setattr(file_flat, "IN_MEMORY_BYTES_MAX", 0)
    monkeypatch.setattr(blocks, "BATCH_BYTES", 1 << 20)


@pytest.mark.parametrize("suffix", SUFFIXES)
@pytest.mark.rotating(1)
def test_large_checkpoint_is_streamed_and_resumes_exactly(client, tmp_path, suffix, large, monkeypatch):
    """Saving and reading use less memory than the largest tensor. Streamed and in-memory loads resume identically."""
    random = np.random.default_rng(0)
    values = {name: random.random(shape, np.float32) for name, shape in (("w", (3000, 2000)), ("n", (3,)), ("s", (1,)))}
    options = {"optimizer": paramserver.momentum(0.1, 0.9), "buffers": ["n"], "initial": values, "rank": 0}
    gradients = {name: values[name] for name in "ws"}
    with client.model(suffix[1:], values, **options) as model:
        model.push_pull(gradients).result()
        tracemalloc.start()
        try:
            saved = client.save(suffix[1:], tmp_path / f"saved{suffix}")
            checkpoint = files.read(tmp_path / f"saved{suffix}")
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak < values["w"].nbytes
        assert checkpoint.weights.tobytes() == model.pull().flat.tobytes()
        client.load(saved.path, name="streamed")
        monkeypatch.undo()
        client.load(saved.path, name="in memory")
        expected = model.push_pull(gradients).result().digest()
    for name in ("streamed", "in memory"):
        with client.model(name, rank=0) as copy:
            assert copy.push_pull(gradients).result().digest() == expected


def test_an_unfinished_step_is_saved_and_loaded(client, tmp_path, large):
    """A step has reached three of four blocks. A copy loaded from a streamed checkpoint trains like the original."""
    abandon(client, "plain")
    path = tmp_path / "plain.npz"
    client.save("plain", path, step=COMPLETE)
    assert files.read(path).unfinished.blocks == ((0, 3),)
    client.load(path, name="copy")
    with client.model("plain", rank=0) as model, client.model("copy", rank=0) as copy:
        assert train(copy, COMPLETE + 2) == train(model, COMPLETE + 2)


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_scalars_are_exported_and_corruption_is_found(client, tmp_path, suffix, large):
    """A streamed export preserves a scalar tensor. Loading a checkpoint with one changed value fails."""
    values = {"w": np.full((100, 50), 1.5, np.float32), "scalar": np.float32(2).reshape(())}
    client.model("small", values, optimizer=paramserver.sgd(0.1), initial=values)
    with np.load(client.save("small", tmp_path / "weights.npz", weights_only=True).path) as archive:
        np.testing.assert_equal(dict(archive), values)
    path = tmp_path / f"small{suffix}"
    client.save("small", path)
    raw, value = path.read_bytes(), np.float32(1.5).tobytes()
    path.write_bytes(raw.replace(value * 2, value + bytes(4), 1))
    with pytest.raises(CheckpointError, match="corrupt"):
        client.load(path)
