"""The worker finds or accepts its test file, and names the files that it does not read."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data import sources
from paramserver.worker.bundled.training.card import Card
from tests.unit.worker.idx_files import packed
from tests.unit.worker.stripes import ZOO, stripes, write_csv

TRAINING, TEST = stripes(each=10), stripes(each=3)


def load(path, test=None):
    return sources.load(str(path), classes=3, bad_rows="refuse", test=test and str(test))


def ignored(data, directory):
    return [one.removeprefix(f"{directory}/") for one in data.ignored]


@pytest.mark.parametrize(
    ("training", "test"),
    [
        ("zoo_train_30.csv", "zoo_test_9.csv"),
        ("zoo_train_60k.csv", "zoo_test.csv"),
        ("train30.csv", "val9.csv"),
        ("train.csv", "test (1).csv"),
    ],
)
def test_names_of_a_pair_may_differ_in_a_number(tmp_path, training, test):
    write_csv(tmp_path / training, *TRAINING)
    write_csv(tmp_path / test, *TEST)
    for data in (load(tmp_path), load(tmp_path / training)):
        assert (len(data.training), len(data.held_out), data.ignored) == (30, 9, ())
        assert f"held-out images from {test}" in data.name


@pytest.mark.parametrize("others", [["zoo100_test.csv"], ["zoo10_test_1.csv", "zoo10_test_2.csv"], ["val_set.csv"]])
def test_a_doubtful_test_file_is_named_and_not_used(tmp_path, others):
    write_csv(tmp_path / "zoo10_train.csv", *TRAINING)
    for name in others:
        write_csv(tmp_path / name, *TEST)
    for data in (load(tmp_path), load(tmp_path / "zoo10_train.csv")):
        assert (len(data.held_out), ignored(data, tmp_path)) == (6, others)


def test_everything_unread_in_a_directory_is_named(tmp_path):
    """Files among the images count too. An unread directory is named once, and hidden files are left out."""
    for index, (pixels, label) in enumerate(zip(*TRAINING, strict=True)):
        for part in ("train", "test", "val"):
            (tmp_path / part / label).mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels).save(tmp_path / part / label / f"{index}.png")
    for name in ("train/ant/photo.heic", "train/.DS_Store", "labels.txt"):
        (tmp_path / name).touch()
    assert ignored(load(tmp_path), tmp_path) == ["labels.txt", "train/ant/photo.heic", "val/"]
    assert ignored(load(tmp_path / "train"), tmp_path) == ["train/ant/photo.heic", "val/"]


def test_unread_arrays_are_named(tmp_path):
    pixels, labels = TRAINING
    np.savez(tmp_path / "zoo.npz", x_train=pixels, y_train=labels, x_test=pixels)
    assert "ignored arrays x_test" in load(tmp_path).name


def test_a_test_file_replaces_the_counterpart_and_may_have_another_format(tmp_path):
    write_csv(tmp_path / "data/train.csv", *TRAINING)
    (tmp_path / "data/test.csv").write_text("not read")
    pixels, labels = stripes([None, "bee", "cow"], 2)
    np.savez(tmp_path / "later.npz", x=pixels, y=labels)
    data = load(tmp_path / "data", tmp_path / "later.npz")
    assert (len(data.training), data.held_out.labels.tolist(), list(data.class_names)) == (30, [1, 2, 1, 2], ZOO)
    assert ignored(data, tmp_path) == ["data/test.csv"]


def test_idx_training_files_accept_a_test_file(tmp_path):
    pixels, labels = stripes([0, 1, 2])
    (tmp_path / "train-images-idx3-ubyte").write_bytes(packed(pixels))
    (tmp_path / "train-labels-idx1-ubyte").write_bytes(packed(np.array(labels, np.uint8)))
    data = load(tmp_path / "train-images-idx3-ubyte", write_csv(tmp_path / "own.csv", pixels[:4], labels[:4]))
    assert (data.training.labels.tolist(), data.held_out.labels.tolist()) == (labels, labels[:4])


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ((TEST[0], None), "the images have no labels"),
        (stripes(["ant", "bee", "dog"]), r"not a training class \('dog'\)"),
        ((TEST[0][:, :2, :2], TEST[1]), "the images are 2 x 2, but the model's are 4 x 4"),
    ],
)
def test_an_unusable_test_file_is_rejected(tmp_path, content, message):
    with pytest.raises(InvalidArgument, match=message):
        load(write_csv(tmp_path / "zoo.csv", *TRAINING), write_csv(tmp_path / "other.csv", *content))


@pytest.mark.parametrize(("first", "later"), [((0, 255), (0, 1)), ((-2, 3), (-4, 6))])
def test_later_data_is_normalized_as_the_card_states(tmp_path: Path, first, later):
    """Black and white keep their meaning between the usual ranges. In other ranges, the values keep it."""

    def scaled(pixels, low, high):
        np.savez(tmp_path / "zoo.npz", x=low + pixels / 255 * (high - low), y=TRAINING[1])
        return load(tmp_path / "zoo.npz")

    card = Card.from_json(Card.of(scaled(TRAINING[0], *first), "mlp", ()).to_json())
    data = card.applied_to(scaled(255 - TRAINING[0], *later))
    low, high = first if later == (0, 1) else later
    values = low + data.held_out.pixels / 255 * (high - low)
    expected = ((values - first[0]) / (first[1] - first[0]) - card.mean) / card.deviation
    np.testing.assert_allclose(data.held_out_images(), expected, atol=1e-5)
