"""Invalid publishing calls and name conflicts are reported with their cause, and published versions stay readable."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.cli import entry
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.checkpoint import files
from paramserver.worker.checkpoint.contents import Checkpoint
from paramserver.worker.cluster.catalogue import Catalogue

FIRST: dict[str, Any] = {"w": np.ones((2, 3), np.float32), "b": np.zeros(3, np.float32)}


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[paramserver.Client]:
    options = ServerOptions(flags=("--segment-bytes", str(1 << 20)))
    with Cluster(1, folder=tmp_path_factory.mktemp("bad-publishing"), options=options) as running:
        running.await_leaders(range(2))
        with paramserver.connect(running.addresses[1]) as connected:
            yield connected


@pytest.fixture(scope="module")
def publisher(client: paramserver.Client) -> Iterator[paramserver.Publisher]:
    with paramserver.Publisher(client, "policy") as opened:
        opened.publish(FIRST, version=10)
        yield opened


@pytest.mark.parametrize(
    ("weights", "version", "error", "message"),
    [
        (FIRST, 9, errors.FailedPrecondition, "version 9 of 'policy' is below the newest, 10; .*rollback"),
        ({**FIRST, "b": np.ones(3)}, 10, errors.FailedPrecondition, "version 10 of 'policy' is already published with"),
        ({**FIRST, "b": np.array([1, np.nan, 2])}, 11, errors.NonFinite, "tensor 'b' element 1 is NaN or infinite"),
        ({**FIRST, "w": np.full(3, np.inf)}, 11, errors.NonFinite, "tensor 'w' element 0 is NaN or infinite"),
        ({**FIRST, "s": np.array(["text"])}, 11, errors.InvalidArgument, "tensor 's'"),
        ({"paramserver.parts": np.ones(1)}, 11, errors.InvalidArgument, "is reserved"),
        ([1, 2], 11, errors.InvalidArgument, "expected a mapping of tensor names to arrays"),
        ({}, 11, errors.InvalidArgument, "0 tensors"),
        (FIRST, -1, errors.InvalidArgument, "version"),
        (FIRST, True, errors.InvalidArgument, "version"),
    ],
)
def test_invalid_publish_keeps_previous_version(
    client: paramserver.Client, publisher: paramserver.Publisher, weights: Any, version: int, error: type, message: str
) -> None:
    """Publishing invalid weights or an invalid version number raises. Subscribers still read version 10."""
    with pytest.raises(error, match=message):
        publisher.publish(weights, version=version)
    assert paramserver.Subscriber(client, "policy").pull().version == 10


@pytest.mark.parametrize(
    ("tensors", "message"),
    [
        ({"w": np.array([1, np.nan])}, "tensor 'w' element 1 is NaN or infinite"),
        ({"w": np.array([1j])}, "tensor 'w': complex128"),
        ({"paramserver.parts": np.ones(1)}, "is reserved"),
        ({}, "0 tensors"),
    ],
    ids=["nan", "type", "name", "empty"],
)
def test_publishing_invalid_file_creates_no_model(
    client: paramserver.Client,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    tensors: dict[str, np.ndarray],
    message: str,
) -> None:
    """`weights publish` fails on a file with invalid tensors, prints the cause and does not register the name."""
    np.savez(tmp_path / "refused.npz", **tensors)
    assert entry.run(["weights", "publish", str(tmp_path / "refused.npz"), "--servers", client.nodes[1]]) != 0
    assert message in capsys.readouterr().err
    assert "refused" not in [model.name for model in client.models()]


def test_nan_is_published_when_allowed(client: paramserver.Client) -> None:
    with paramserver.Publisher(client, "diverged", non_finite=paramserver.NonFinite.ALLOW) as publisher:
        publisher.publish({"w": np.array([np.nan, 1])}, version=1)
        assert np.isnan(paramserver.Subscriber(client, "diverged").pull()["w"][0])


@pytest.mark.parametrize(
    "later",
    [
        {"w": FIRST["w"]},
        {**FIRST, "new": np.zeros(1, np.float32)},
        {**FIRST, "w": np.ones((3, 2), np.float32)},
        {**FIRST, "b": np.zeros(3, np.float16)},
    ],
    ids=["missing", "new", "other shape", "other type"],
)
def test_changed_tensor_layout_starts_new_epoch(
    client: paramserver.Client, request: pytest.FixtureRequest, later: dict[str, Any]
) -> None:
    """Version 2 adds, removes or changes a tensor, which starts epoch 2. Version 3 keeps that layout."""
    name = f"layout {request.node.callspec.id}"
    with paramserver.Publisher(client, name) as publisher:
        publisher.publish(FIRST, version=1)
        published = publisher.publish(later, version=2)
        assert (published.epoch, published.new_layout) == (2, True)
        weights = paramserver.Subscriber(client, name).pull()
        assert (weights.epoch, sorted(weights)) == (2, sorted(later))
        assert not publisher.publish(later, version=3).new_layout


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"dtype": "int8"}, "dtype 'int8'"),
        ({"keep": 0}, "keep 0"),
        ({"keep": True}, "keep True"),
        ({"keep_deltas": 65}, "keep_deltas 65"),
        ({"keep_bytes": -1}, "keep_bytes"),
        ({"non_finite": "allow"}, "non_finite 'allow'"),
        ({"part": 1}, "part 1"),
        ({"part": (2, 2)}, r"part \(2, 2\); expected \(index, count\)"),
    ],
)
def test_invalid_publisher_options_are_rejected(
    client: paramserver.Client, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(errors.InvalidArgument, match=message):
        paramserver.Publisher(client, "options", **options)


def test_second_publisher_and_unknown_version_are_rejected(
    client: paramserver.Client, publisher: paramserver.Publisher
) -> None:
    """A second publisher of a name gets RankTaken. Pulling or rolling back to a missing version raises Gone."""
    with (
        paramserver.connect(client.nodes[1], name="second") as other,
        pytest.raises(errors.RankTaken, match=r"'policy' is published by .*its lease expires in"),
    ):
        paramserver.Publisher(other, "policy")
    with pytest.raises(errors.Gone, match="version 7 of 'policy' is not kept; there are: 10"):
        publisher.rollback(to=7)
    with pytest.raises(errors.Gone, match="version 7 of 'policy' is not kept; available versions: 10"):
        paramserver.Subscriber(client, "policy").pull(version=7)


def open_model(client: paramserver.Client, name: str, initial: Any = FIRST) -> paramserver.Model:
    return client.model(name, {"w": (2, 3), "b": (3,)}, optimizer=paramserver.sgd(0.1), initial=initial)


def run_delete_hint(hint: str) -> int:
    """Run the `model delete` command that a hint suggests, with `--yes`."""
    return entry.run(["model", "delete", "--yes", *shlex.split(hint.partition(": paramserver model delete ")[2])])


def test_publisher_takes_over_name_of_uninitialized_model(client: paramserver.Client) -> None:
    with pytest.raises(ZeroDivisionError):
        open_model(client, "empty", lambda: 1 / 0)
    with paramserver.Publisher(client, "empty") as publisher:
        publisher.publish(FIRST, version=1)
    assert paramserver.Subscriber(client, "empty").pull().version == 1


def test_model_cannot_take_name_of_published_weights(client: paramserver.Client) -> None:
    """Creating a model under a published name raises SpecMismatch. It succeeds after the hint's delete command."""
    with paramserver.Publisher(client, "taken") as publisher:
        with pytest.raises(errors.SpecMismatch, match="'taken' belongs to published weights"):
            open_model(client, "taken")
        publisher.publish(FIRST, version=1)
    with pytest.raises(errors.SpecMismatch, match="'taken' belongs to published weights") as caught:
        open_model(client, "taken")
    assert "Sgd" not in str(caught.value)
    assert run_delete_hint(caught.value.hint) == 0
    assert open_model(client, "taken").step == 0


def test_name_is_free_after_publisher_closes_without_version(client: paramserver.Client, tmp_path: Path) -> None:
    """A publisher closes before its first version. A new model or a loaded checkpoint can then use the name."""
    for name in ("for a model", "for a file"):
        with paramserver.Publisher(client, name) as publisher, pytest.raises(errors.InvalidArgument):
            publisher.publish({}, version=1)
    open_model(client, "for a model").save(tmp_path / "saved.npz")
    assert client.load(tmp_path / "saved.npz", name="for a file").step == 0


def test_version_published_during_name_takeover_is_kept(
    client: paramserver.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A first version is published just before a new model deletes the unused name. The model's creation fails, and
    the version stays readable.
    """
    paramserver.Publisher(client, "late").close()
    delete = Catalogue.delete

    def publish() -> None:
        with paramserver.connect(client.nodes[1]) as other, paramserver.Publisher(other, "late") as publisher:
            publisher.publish(FIRST, version=1)

    async def delete_late(*arguments: Any, **options: Any) -> None:
        monkeypatch.undo()
        await asyncio.to_thread(publish)
        await delete(*arguments, **options)

    monkeypatch.setattr(Catalogue, "delete", delete_late)
    with pytest.raises(errors.SpecMismatch, match="'late' belongs to published weights"):
        open_model(client, "late")
    assert paramserver.Subscriber(client, "late").pull().version == 1


def test_model_cannot_take_name_of_multipart_publisher(client: paramserver.Client) -> None:
    paramserver.Publisher(client, "in parts", part=(0, 2)).close()
    with pytest.raises(errors.SpecMismatch, match="'in parts' belongs to published weights"):
        open_model(client, "in parts")


def test_explicit_rank_in_rounds_mode_creates_no_model(client: paramserver.Client) -> None:
    with pytest.raises(errors.InvalidArgument, match="rank 0 of a model that is trained in rounds"):
        client.model("rank", FIRST, optimizer=paramserver.sgd(1), mode=paramserver.rounds(), rank=0, initial=FIRST)
    assert "rank" not in [model.name for model in client.models()]


@pytest.mark.usefixtures("publisher")
def test_published_weights_cannot_be_saved_or_opened_as_model(client: paramserver.Client, tmp_path: Path) -> None:
    for call in (lambda: client.save("policy", tmp_path / "policy.npz"), lambda: client.model("policy")):
        with pytest.raises(errors.InvalidArgument, match=r"'policy' names published weights.*weights mirror"):
            call()
    assert not list(tmp_path.iterdir())


def test_placeholder_checkpoint_does_not_replace_published_weights(client: paramserver.Client, tmp_path: Path) -> None:
    """A checkpoint holds only the placeholder model of a published name. Loading it fails, and version 3 remains."""
    with paramserver.Publisher(client, "kept") as publisher:
        publisher.publish(FIRST, version=3)
    placeholder = Checkpoint(
        spec=client.describe("kept").spec,
        step=0,
        weights=np.zeros(1, np.float32),
        slots=(),
        scalars=np.empty((1, 0)),
        rates=(),
        origin="",
    )
    files.write(tmp_path / "kept.npz", placeholder)
    with pytest.raises(errors.CheckpointError, match="contains no weights"):
        client.load(tmp_path / "kept.npz")
    assert paramserver.Subscriber(client, "kept").pull().version == 3


def test_conflicts_with_internal_version_names_are_explained(client: paramserver.Client) -> None:
    """Versions are stored as `NAME@VERSION`. Publishing fails if a user's model has that name, and subscribing to an
    internal name fails with a hint.
    """
    open_model(client, "named@1")
    with paramserver.Publisher(client, "named") as publisher:
        with pytest.raises(errors.SpecMismatch, match="version 1 needs the name 'named@1', which another model has"):
            publisher.publish(FIRST, version=1)
        publisher.publish(FIRST, version=2)
    with pytest.raises(errors.InvalidArgument, match=r"'named@2' is an internal model.*subscribe to 'named'"):
        paramserver.Subscriber(client, "named@2").pull(timeout=5)
    assert paramserver.Subscriber(client, "named@1").pull().version == 0


@pytest.mark.parametrize("name", ["-x", "--help"])
def test_delete_hint_works_for_name_that_looks_like_flag(client: paramserver.Client, name: str) -> None:
    open_model(client, name)
    with pytest.raises(errors.SpecMismatch) as caught:  # A change cannot replace the optimizer.
        client.model(name, {"w": (1,)}, optimizer=paramserver.adam(0.1))
    assert run_delete_hint(caught.value.hint) == 0
    assert name not in [model.name for model in client.models()]


@pytest.mark.parametrize("name", ["a\udce9", "a\n", "missing"], ids=ascii)
def test_unknown_model_name_raises_not_found(client: paramserver.Client, name: str) -> None:
    for call in (client.describe, client.delete, client.rounds):
        with pytest.raises(errors.NotFound) as caught:
            call(name)
        assert f"no model {name!r}" in str(caught.value)


def test_subscriber_follows_recreated_model(client: paramserver.Client) -> None:
    """A model is repeatedly deleted and recreated with a lower version. The subscriber receives each version."""

    def train(steps: int) -> None:
        with client.model("anew", FIRST, optimizer=paramserver.sgd(1), rank=0, initial=FIRST) as model:
            for _ in range(steps):
                model.push(FIRST).result()

    def publish(version: int) -> None:
        with paramserver.Publisher(client, "anew") as publisher:
            publisher.publish(FIRST, version=version)

    following = paramserver.Subscriber(client, "anew").follow(timeout=60)
    for make, version in ((train, 4), (train, 3), (publish, 2), (train, 1)):
        make(version)
        assert next(following).version == version
        client.delete("anew")
