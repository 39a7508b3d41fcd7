"""`paramserver worker` compares its data with the data on which the model was first trained."""

import json

import numpy as np

import paramserver
from paramserver.cli import codes
from paramserver.lab.cluster import Cluster
from tests.process.small import SMALL


def test_other_classes_are_rejected_and_other_images_are_reported(tmp_path):
    """The record survives a checkpoint, and a copy of the same data causes no warning. Classes keep their names."""

    def train(file, classes, seed, steps, *flags):
        pixels = np.random.default_rng(seed).integers(0, 256, (20, 4, 4))
        np.savez(tmp_path / file, x=pixels, y=np.array(classes * 10))
        words = f"worker --data {tmp_path / file} --steps {steps} --batch 4 --session {tmp_path / 'session'}"
        return cluster.command(*words.split(), *flags)

    with Cluster(1, options=SMALL) as cluster, paramserver.connect(cluster.endpoints) as client:
        first = train("pets.npz", ["cat", "dog"], 1, 2, "--json")
        classes = json.loads(first.stdout)["classes"]
        assert [(one["class"], one["name"]) for one in classes] == [(0, "cat"), (1, "dog")]
        served = json.loads(cluster.command("predict", "digits", str(tmp_path / "pets.npz"), "--json").stdout)
        served = served["predictions"][0]
        assert served["name"] == classes[served["class"]]["name"]

        client.model("digits").save(tmp_path / "saved.npz")
        cluster.command("model", "load", str(tmp_path / "saved.npz"), "--name", "loaded").check_returncode()
        fruit = train("fruit.npz", ["fig", "plum"], 1, 4, "--model-name", "loaded")
        assert fruit.returncode == codes.USAGE
        assert "class 0 was 'cat' and is 'fig'" in fruit.stderr
        assert client.model("loaded").pull().version == 2

        copy = train("copy.npz", ["cat", "dog"], 1, 4)
        assert (copy.returncode, "warning" in copy.stdout) == (0, False)
        assert [line.split()[0] for line in copy.stdout.splitlines()[-3:-1]] == ["cat", "dog"]
        more = train("more.npz", ["cat", "dog"], 2, 6)
        assert more.returncode == 0
        assert f"warning: model 'digits' was first trained on {tmp_path / 'pets.npz'}" in more.stdout
