"""Rounds with buffers and excluded members, and a run with fragments under one name, on real servers."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster
from paramserver.worker.checkpoint import files
from tests.process.small import SMALL

COMPAT = Path(__file__).resolve().parents[1] / "compat"
OUTER = paramserver.momentum(0.7, 0.9, nesterov=True)


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3, options=SMALL) as running:
        yield running


@pytest.fixture
def client(cluster):
    with paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


def contribution(weights, member):
    """Return a contribution. It has a NaN for member 0 in round 1, member 1 in round 2 (a buffer) and all in round
    3.
    """
    rng = np.random.default_rng([weights.version, member])
    values = {name: rng.standard_normal(weights[name].shape, np.float32) for name in ("w", "mean")}
    values["w"][5] *= np.nan if (weights.version, member) == (1, 0) or weights.version == 3 else 1
    values["mean"][1500] *= np.nan if (weights.version, member) == (2, 1) else 1
    return values | {"count": np.array(10 * weights.version + member)}


def test_buffers_and_exclusions_survive_leader_kill_and_replay(cluster, client):
    """Members with NaNs are excluded, and buffers come from the remaining members. Despite a leader kill, the replay
    is bit-identical (E8 excluded-members, E9 round-buffers).
    """
    initial = {"w": np.zeros(3000, np.float32), "mean": np.zeros(2000, np.float32), "count": np.zeros((), np.float32)}
    spec = paramserver.Spec(
        initial,
        OUTER,
        mode=paramserver.rounds(min_workers=3, grace=100),
        buffers=["mean", "count"],
        non_finite=paramserver.NonFinite.SKIP,
        block_bytes=4096,
    )
    members = [client.model("buffers", spec, initial=initial) for _ in range(3)]
    weights, *_ = [member.join() for member in members]
    for number, counted in enumerate([[0, 1, 2], [1, 2], [0, 2], [], [0, 1, 2]]):
        values = [contribution(weights, member.rank) for member in members]
        futures = [
            member.contribute(
                {"w": own["w"]}, weight=1 + member.rank, buffers={key: own[key] for key in ("mean", "count")}
            )
            for member, own in zip(members, values, strict=True)
        ]
        if number == 1:
            cluster.kill(killed := cluster.leader_of(members[0].groups[-1]))
        done = [future.result() for future in futures]
        assert [(result.counted, result.excluded) for result in done] == [
            (at in counted, at not in counted) for at in range(3)
        ]
        assert done[0].members == {rank: 1 + rank for rank in counted}
        before, weights = weights, done[0].weights
        if counted:
            mean = np.average([values[rank]["mean"] for rank in counted], 0, [1 + rank for rank in counted])
            np.testing.assert_allclose(weights["mean"], mean, atol=1e-6)
            assert weights["count"] == 10 * number + counted[0]
        else:
            assert weights.digest() == before.digest()
    cluster.start_server(killed)
    assert paramserver.replay(spec, initial, client.rounds("buffers"), contribution).digest() == weights.digest()
    assert "0: excluded (not finite)" in cluster.command("model", "rounds", "buffers").stdout
    assert any("member 1 is excluded from round 2" in server.output() for server in cluster.servers.values())


def test_a_backup_keeps_buffers_and_exclusions(tmp_path):
    """A model has one excluded and one counted contribution. A restore preserves its digest and both rounds."""
    zeros = {"w": np.zeros(2, np.float32), "mean": np.zeros(2, np.float32)}
    options = {"optimizer": OUTER, "mode": paramserver.rounds(), "non_finite": paramserver.NonFinite.SKIP}
    with Cluster(1) as old, paramserver.connect(old.endpoints, timeout=100) as client:
        model = client.model("kept", zeros, buffers=["mean"], initial=zeros, **options)
        model.join()
        for value in (np.nan, 1):
            done = model.contribute({"w": np.float32([value, 1])}, buffers={"mean": np.float32([3, 4])}).result()
        assert old.command("backup", "create", str(tmp_path / "backup")).returncode == 0
    with Cluster(1) as new, paramserver.connect(new.endpoints, timeout=100) as client:
        restored = new.command("backup", "restore", str(tmp_path / "backup"))
        assert restored.returncode == 0, restored.stderr
        assert client.model("kept").pull().digest() == done.weights.digest()
        assert [round_record.members[0].weight for round_record in client.rounds("kept")] == [0, 1]


def test_integers_that_float32_cannot_hold_are_rejected(client):
    zeros = {"w": np.zeros(2, np.float32), "count": np.zeros((), np.float32)}
    model = client.model("large", zeros, optimizer=OUTER, mode=paramserver.rounds(), buffers=["count"], initial=zeros)
    model.join()
    with pytest.raises(errors.InvalidArgument, match=r"'count' has integers beyond 2\^24"):
        model.contribute({"w": zeros["w"]}, buffers={"count": np.array(2**24 + 1)})


def fragments(client, name, tensors=("a", "b")):
    """Create and join one fragment model per tensor, named `name.0`, `name.1` and so on."""

    def opened(index, tensor):
        zeros = {tensor: np.zeros(3, np.float32)}
        outer = paramserver.adam(1.0)
        model = client.model(f"{name}.{index}", zeros, optimizer=outer, mode=paramserver.rounds(), initial=zeros)
        model.join()
        return model

    return [opened(*item) for item in enumerate(tensors)]


def advance(model):
    (tensor,) = model.spec.tensors
    return model.contribute({tensor.name: np.float32([1, -2, model.round])}).result().weights[tensor.name]


def test_a_subscriber_reads_the_round_that_all_fragments_have_completed(client):
    """With one fragment a round ahead, the subscriber gets the common round. Further ahead, it gets the newest of
    each.
    """
    subscriber = paramserver.Subscriber(client, "followed")
    first, last = fragments(client, "followed")
    following = subscriber.follow(timeout=100)
    assert next(following).version == 0
    expected = {"a": advance(first), "b": advance(last)}
    advance(first)
    assert subscriber.lag == 1
    for weights in (next(following), subscriber.pull(version=1)):
        assert weights.version == 1
        np.testing.assert_equal(dict(weights), expected)
    newest = advance(first)
    np.testing.assert_equal(dict(subscriber.pull()), expected | {"a": newest})


@pytest.mark.parametrize("suffix", [".npz", ".safetensors"])
@pytest.mark.rotating(1)
def test_a_run_is_saved_loaded_and_deleted_under_one_name(client, tmp_path, suffix):
    """A loaded copy of a two-fragment run continues identically. Loading it over a three-fragment run fails."""
    name, path = f"saved{suffix}", tmp_path / f"run{suffix}"
    original = fragments(client, name)
    for model in (*original, original[0]):
        advance(model)
    assert client.save(name, path).step == client.load(path, name=f"copy{suffix}").step == 1
    for model, copy in zip(original, fragments(client, f"copy{suffix}"), strict=True):
        assert np.array_equal(advance(model), advance(copy))
    fragments(client, f"other{suffix}", ("a", "b", "c"))
    with pytest.raises(errors.SpecMismatch, match="3 fragments"):
        client.load(path, name=f"other{suffix}")
    client.delete(name, force=True)
    assert not [listed for listed in client.models() if listed.name.startswith(name)]


def test_commands_group_fragments_but_not_similarly_named_models(cluster, client, tmp_path):
    """The `model` commands treat `shown.0` and `shown.1` as one run. Models that share a tensor name stay separate."""
    advance(fragments(client, "shown")[0])
    fragments(client, "rate", ("a", "a"))
    rows = [line.split("  ")[0] for line in cluster.command("model", "list").stdout.splitlines()]
    assert [row for row in rows if row.startswith(("shown", "rate"))] == ["rate.0", "rate.1", "shown (2 fragments)"]
    assert json.loads(cluster.command("model", "list", "--json").stdout)["runs"]["shown"] == ["shown.0", "shown.1"]
    assert len(json.loads(cluster.command("model", "show", "shown", "--json").stdout)["fragments"]) == 2
    assert "0, fragment 0" in cluster.command("model", "rounds", "shown").stdout
    assert cluster.command("model", "save", "shown", str(tmp_path / "w.npz"), "--weights-only").returncode == 0
    assert sorted(np.load(tmp_path / "w.npz")) == ["a", "b"]


def test_the_stored_checkpoint_of_version_4_loads(client):
    assert [checkpoint.step for checkpoint in files.read_all(COMPAT / "checkpoint-4.npz")] == [2, 1]
    client.load(COMPAT / "checkpoint-4.npz")
    weights = paramserver.Subscriber(client, "stored").pull()
    np.testing.assert_allclose(weights["b"], [-1, 1, 0], atol=1e-6)
