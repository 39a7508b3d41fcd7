"""The class names and normalization of a bundled network stay with its weights (M7 model-card)."""

import json
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.cli import codes
from paramserver.lab.cluster import Cluster
from paramserver.processes.ports import ReservedPorts
from paramserver.worker.bundled.training.card import Card
from tests.process.serving_helpers import await_ready, post_predict, serve
from tests.process.small import SMALL
from tests.unit.worker.stripes import ZOO, stripes, write_csv

COMPAT = Path(__file__).parents[1] / "compat"
PIXELS, LABELS = stripes(each=2)


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, options=SMALL) as started:
        yield started


def run(cluster, *words):
    result = cluster.command(*map(str, words))
    assert result.returncode == 0, result.stderr
    return result


def train(cluster, name, data, steps, *flags):
    session = data.with_name("session")
    words = ("--model-name", name, "--data", data, "--steps", steps, "--augment", "none", "--session", session)
    return json.loads(run(cluster, "worker", *words, "--json", *flags).stdout)


def test_serve_names_the_trained_classes_after_the_data_has_changed(cluster, tmp_path):
    """The data loses a class and gains another. The model and its export still name the original classes."""
    data, export = write_csv(tmp_path / "zoo.csv", *stripes()), tmp_path / "zoo.safetensors"
    train(cluster, "zoo", data, 30)
    run(cluster, "model", "export", "zoo", export, "--dtype", "int8")
    write_csv(data, *stripes([None, "bee", "cow", "dog"]))
    for flags in (("--data", str(data)), ("--weights", str(export))):
        with ReservedPorts(1) as ports:
            process = serve(cluster, tmp_path, ports.numbers[0], "zoo", *flags)
            await_ready(process)
            predictions = post_predict(ports.numbers[0], json.dumps(PIXELS.tolist()))[1]["predictions"]
            assert [one["name"] for one in predictions] == LABELS


def test_predict_agrees_with_a_worker_that_continued_on_darker_images(cluster, tmp_path):
    """The second data set has another mean. The worker keeps the card's, so both compute the same loss."""
    pixels, labels = stripes()
    train(cluster, "darker", write_csv(tmp_path / "zoo.csv", pixels, labels), 2)
    test = write_csv(tmp_path / "check.csv", PIXELS // 3, LABELS)
    trained = train(cluster, "darker", write_csv(tmp_path / "dark.csv", pixels // 3, labels), 4, "--test-data", test)
    predicted = json.loads(run(cluster, "predict", "darker", test, "--json").stdout)
    assert (predicted["version"], predicted["classes"]) == (4, trained["classes"])
    assert predicted["loss"] == pytest.approx(trained["loss"], abs=1e-5)


def test_the_card_survives_loads_backups_and_changes_that_keep_the_tensors(cluster, tmp_path):
    with paramserver.connect(cluster.endpoints) as client:
        run(cluster, "model", "load", COMPAT / "checkpoint-card.npz", "--name", "copy")
        spec = client.describe("copy").spec
        assert list(Card.from_json(spec.card).names) == ZOO

        run(cluster, "backup", "create", tmp_path / "backup")
        with Cluster(1, options=SMALL) as other, paramserver.connect(other.endpoints) as restored:
            run(other, "backup", "restore", tmp_path / "backup")
            assert restored.describe("copy").spec.card == spec.card

        def changed(change):
            initial = {one.name: np.zeros(one.shape, np.float32) for one in spec.tensors}
            options = {"optimizer": spec.optimizer, "block_bytes": spec.block_bytes, "initial": initial}
            client.model("copy", spec.tensors, **options, ranks=2, change=change).close()
            return client.describe("copy").spec.card

        assert changed(paramserver.Change(ranks=2)) == spec.card
        assert changed(paramserver.Change(fresh=["layer2.weight"], name="other classes")) == ""


def test_serve_rejects_changed_classes_for_a_model_without_a_card(cluster, tmp_path):
    """Release 0.12.0 trained the model. Its record of the first data set reveals the change."""
    run(cluster, "model", "load", COMPAT / "zoo-47fa3cdd.npz", "--name", "old")
    data = write_csv(tmp_path / "zoo.csv", *stripes([None, "bee", "cow", "dog"]))
    with ReservedPorts(1) as ports:
        process = serve(cluster, tmp_path, ports.numbers[0], "old", "--data", str(data))
        assert process.wait(60) == codes.USAGE
        assert "class 0 was 'ant' and is 'bee'" in process.last_words()
