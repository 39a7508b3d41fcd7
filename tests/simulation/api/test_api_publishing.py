"""Publishing and subscribing through the public API (P1 whole-versions, P2 never-backwards, P3 one-publisher)."""

from __future__ import annotations

import numpy as np
import pytest

import paramserver
from paramserver.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    Gone,
    InvalidArgument,
    RankTaken,
    SpecMismatch,
)
from tests.process.publishing_helpers import check, state


def test_subscriber_reads_and_follows_published_versions(client):
    """A subscriber sees each version's tensors, digest and lag. Future versions time out, and missing ones raise
    Gone.
    """
    reader = paramserver.Subscriber(client, "policy")
    with paramserver.Publisher(client, "policy") as publisher:
        first = publisher.publish(state(3), version=3)
        assert (first.version, first.epoch, first.new_layout, first.duplicate) == (3, 1, False, False)
        weights = reader.pull()
        check(weights)
        assert (weights.version, weights.epoch, weights.digest) == (3, 1, first.digest)
        assert reader.lag == 0
        assert publisher.publish(state(3), version=3).duplicate
        following = reader.follow(timeout=30)
        publisher.publish({**state(3), "scale": np.float16(7)}, version=5)
        assert reader.lag == 2
        assert next(following).changed == ("scale",)
        assert reader.pull(version=3).digest == first.digest
        with pytest.raises(DeadlineExceeded, match="the newest version is 5"):
            reader.pull(min_version=6, timeout=4)  # The timeout must allow for one response from the server.
        publisher.publish(state(6), version=6)
        with pytest.raises(Gone, match=r"version 4 of 'policy' is not kept; available versions: .*5, 6"):
            reader.pull(version=4)


def test_rollback_and_layout_change_each_start_new_epoch(client):
    """An old version number cannot be published again. A rollback starts epoch 2, and a renamed tensor starts epoch
    3.
    """
    reader = paramserver.Subscriber(client, "back")
    with paramserver.Publisher(client, "back") as publisher:
        for version in (1, 2):
            publisher.publish(state(version), version=version)
        following = reader.follow(timeout=30)
        assert next(following).version == 2
        with pytest.raises(FailedPrecondition, match=r"version 1 of 'back' is below the newest, 2; .*rollback"):
            publisher.publish(state(1), version=1)
        with pytest.raises(FailedPrecondition, match="version 2 of 'back' is already published with different"):
            publisher.publish(state(1), version=2)
        assert publisher.rollback(to=1).epoch == 2
        assert reader.lag == 1
        weights = next(following)
        check(weights)
        assert (weights.version, weights.epoch) == (1, 2)
        with pytest.raises(Gone, match="version 2 of 'back' is not kept; there are: 1"):
            publisher.rollback(to=2)
        renamed = {"w" if name == "scale" else name: values for name, values in state(2).items()}
        published = publisher.publish(renamed, version=2)
        assert (published.epoch, published.new_layout) == (3, True)
        assert next(following).changed == ("layers.0.weight", "quantized", "w")


def test_name_allows_one_publisher_and_cannot_be_trained_model(cluster, client):
    """A second publisher is rejected until the first closes. Publishing under a trained model's name also fails."""
    with cluster.connect("berta") as other:
        with paramserver.Publisher(other, "mine"):
            with pytest.raises(RankTaken, match=r"'mine' is published by .*berta.*lease expires in [\d.]+ s") as caught:
                paramserver.Publisher(client, "mine")
            assert caught.value.lease_ends_ms > 0
        with paramserver.Publisher(client, "mine") as publisher:
            publisher.publish(state(1), version=1)
        with pytest.raises(InvalidArgument, match="'mine@1' is a version of 'mine'"):
            client.delete("mine@1")
        client.delete("mine")
        assert not [model for model in client.models() if model.name.startswith("mine")]
    client.model("trained", {"w": (4,)}, optimizer=paramserver.sgd(0.1), initial={"w": np.zeros(4)})
    with pytest.raises(SpecMismatch, match="'trained' is a model that is trained on the servers"):
        paramserver.Publisher(client, "trained")


def test_subscriber_follows_model_trained_in_steps(client):
    """After three steps, the subscriber's lag is 3. It then receives version 3 and the name of the changed tensor."""
    model = client.model(
        "learner",
        {"w": (4, 2), "b": ()},
        optimizer=paramserver.sgd(1.0),
        rank=0,
        initial={"w": np.ones((4, 2)), "b": 0.0},
    )
    reader = paramserver.Subscriber(client, "learner")
    following = reader.follow(timeout=30)
    assert next(following).version == 0
    for _ in range(3):
        model.push_pull({"w": np.ones((4, 2), np.float32), "b": np.zeros((), np.float32)}).result()
    assert reader.lag == 3
    weights = next(following)
    assert (weights.version, weights.epoch, weights.changed) == (3, 1, ("w",))
    np.testing.assert_array_equal(weights["w"], np.full((4, 2), -2, np.float32))
    assert weights["b"].shape == ()
    with pytest.raises(DeadlineExceeded):
        reader.pull(min_version=4, timeout=0.3)


def test_subscriber_follows_model_trained_in_rounds(client):
    """After two rounds, the subscriber reads version 2 with the same weights as the member."""
    zeros = {"w": np.zeros(5, np.float32)}
    model = client.model(
        "local", zeros, optimizer=paramserver.sgd(1.0), mode=paramserver.rounds(grace=0), initial=zeros
    )
    reader = paramserver.Subscriber(client, "local")
    assert reader.pull().version == 0
    model.join()
    for _ in range(2):
        base = model.contribute({"w": np.ones(5, np.float32)}, weight=1, timeout=60).result().weights
    weights = reader.pull(min_version=2, timeout=30)
    assert weights.version == 2
    np.testing.assert_array_equal(weights["w"], base["w"])


def test_subscriber_uses_deltas_and_falls_back_to_full_version(client):
    """Subscribers reconstruct versions exactly from deltas (P5 exact-deltas). A subscriber whose cached copy was
    overwritten still gets correct weights.
    """
    weights = np.random.default_rng(3).standard_normal(700_000, np.float32)
    slow, follower = paramserver.Subscriber(client, "small steps"), paramserver.Subscriber(client, "small steps")
    with paramserver.Publisher(client, "small steps", dtype="bf16", keep=1, keep_deltas=2) as publisher:
        for version in range(5):
            weights[version::1000] += 1
            published = publisher.publish({"w": weights}, version=version)
            pulled = follower.pull()
            assert pulled.digest == published.digest
            assert follower._core.deltas == version
            if version in (0, 2, 4):
                assert slow.pull().digest == published.digest
        assert slow._core.deltas == 2
        publisher.publish({"w": weights}, version=5)
        assert client.describe("small steps").published[-1].delta_size < 100, "the delta must be tiny"
        pulled = follower.pull()
        assert (pulled.version, pulled.changed) == (5, ())
        np.frombuffer(pulled.safetensors, np.uint8)[-100:] = 0  # The caller overwrites the returned buffer.
        np.testing.assert_array_equal(follower.pull()["w"], slow.pull()["w"])
