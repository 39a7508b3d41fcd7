"""`paramserver predict` classifies each kind of file with a stored checkpoint or export of the model `zoo`."""

import gzip
import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from paramserver.cli import codes, entry
from tests.unit.worker.idx_files import packed
from tests.unit.worker.stripes import ZOO, stripes, write_csv

COMPAT = Path(__file__).parents[2] / "compat"
EXPORT = COMPAT / "export-card.safetensors"
PIXELS, LABELS = stripes(each=2)


@pytest.fixture
def predict(capsys, caplog, monkeypatch, tmp_path):
    """Runs the command in `tmp_path`, and returns its exit code, its output and its messages."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("paramserver.logs.log_to_stderr", lambda: None)

    def run(*words):
        caplog.clear()
        code = entry.run(["predict", *map(str, words)])
        out, err = capsys.readouterr()
        return code, json.loads(out) if "--json" in words and not code else out, err + caplog.text

    return run


def names(result):
    return [one["name"] for one in result["predictions"]]


def images(directory, labels):
    for index, (pixels, label) in enumerate(zip(PIXELS, labels, strict=True)):
        (directory / label).mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).resize((8, 8), Image.Resampling.NEAREST).convert("RGB").save(
            directory / label / f"{index}.png"
        )


def data_set(path):
    write_csv(path / "train.csv", *stripes())
    write_csv(path / "test.csv", PIXELS, LABELS)


FILES = {
    "labelled.csv": (lambda path: write_csv(path, PIXELS, LABELS), 1),
    "plain.csv": (lambda path: write_csv(path, PIXELS), None),
    "empty-labels.csv": (lambda path: write_csv(path, PIXELS, [""] * 6), None),
    "file-names.csv": (lambda path: write_csv(path, PIXELS, [f"{n}.png" for n in range(6)]), None),
    "fractions.csv": (lambda path: write_csv(path, PIXELS / 255, LABELS), 1),
    "no-header.csv": (lambda path: np.savetxt(path, PIXELS.reshape(6, 16), "%d", ","), None),
    "labelled.npz": (lambda path: np.savez(path, x=PIXELS, y=LABELS), 1),
    "plain.npz": (lambda path: np.savez(path, PIXELS), None),
    "keras.npz": (lambda path: np.savez(path, x_train=PIXELS[:1], y_train=LABELS[:1], x_test=PIXELS), None),
    "t10k-images-idx3-ubyte.gz": (lambda path: path.write_bytes(gzip.compress(packed(PIXELS))), None),
    "classes": (lambda path: images(path, LABELS), 1),
    "photos": (lambda path: images(path, [""] * 6), None),
    "split": (lambda path: [images(path / part, LABELS) for part in ("train", "test")], 1),
    "tables": (data_set, 1),
}


@pytest.mark.parametrize("name", FILES)
def test_each_kind_of_file_is_classified(predict, name):
    write, accuracy = FILES[name]
    write(Path(name))
    code, result, _ = predict(EXPORT, name, "--json")
    expected = sorted(LABELS) if name in ("classes", "split") else LABELS
    assert (code, names(result), result["accuracy"]) == (0, expected, accuracy)


def test_text_lists_each_image_and_ends_with_the_accuracy(predict):
    """One label is wrong and one is missing. The accuracy covers the five images that have one."""
    write_csv(Path("zoo.csv"), PIXELS, ["cow", "", *LABELS[2:]])
    code, out, _ = predict(COMPAT / "checkpoint-card.npz", "zoo.csv")
    lines = [line.split() for line in out.splitlines()]
    assert (code, lines[0]) == (0, ["image", "predicted", "probability", "label"])
    assert [(line[1], line[2], line[4]) for line in lines[1:3]] == [("2", "ant", "cow"), ("3", "bee", "-")]
    assert (lines[-1][:3], lines[-1][-1]) == (["5", "labelled", "images:"], "80.00%")


def test_invalid_rows_are_rejected_or_skipped(predict):
    pixels = PIXELS.astype(int)
    pixels[1, 0, 0] = 999
    write_csv(Path("zoo.csv"), pixels, ["dog", *LABELS[1:]])
    code, out, err = predict(EXPORT, "zoo.csv")
    assert (code, out) == (codes.USAGE, "")
    assert "not a training class ('dog'): line 2" in err
    assert "with a pixel outside 0 to 255: line 3" in err
    code, result, err = predict(EXPORT, "zoo.csv", "--bad-rows", "skip", "--json")
    assert (code, names(result), result["skipped"], result["predictions"][0]["image"]) == (0, LABELS[2:], 2, "line 4")
    assert "skipped: " in err


@pytest.mark.parametrize(
    ("model", "file", "message"),
    [
        (EXPORT, "missing.csv", "No such file"),
        (EXPORT, "notes.txt", "found no images in a supported format"),
        (EXPORT, "small.csv", "the images are 2 x 2, but the model's are 4 x 4"),
        ("missing.safetensors", "small.csv", "does not exist"),
        (COMPAT / "export-1.safetensors", "small.csv", "the weights have no model card"),
    ],
    ids=["no file", "other format", "other size", "no model", "no card"],
)
def test_errors_name_the_cause(predict, model, file, message):
    write_csv(Path("small.csv"), PIXELS[:, :2, :2])
    Path("notes.txt").touch()
    code, _, err = predict(model, file)
    assert (code, message in err) == (codes.USAGE, True)


def test_files_without_a_card_need_their_data_and_never_trust_it_silently(predict):
    """Release 0.12.0 wrote these files. Its checkpoint records the classes, and its export records nothing."""
    checkpoint, export = COMPAT / "zoo-47fa3cdd.npz", COMPAT / "zoo-47fa3cdd.safetensors"
    write_csv(Path("new.csv"), PIXELS)
    write_csv(Path("zoo.csv"), *stripes())
    assert "pass its --data" in predict(checkpoint, "new.csv")[2]
    code, result, err = predict(checkpoint, "new.csv", "--data", "zoo.csv", "--json")
    assert (code, names(result), err) == (0, LABELS, "")
    code, result, err = predict(export, "new.csv", "--data", "zoo.csv", "--json")
    assert (code, names(result), "cannot be compared" in err) == (0, LABELS, True)

    write_csv(Path("zoo.csv"), *stripes(ZOO, 20))
    assert "its normalization may differ" in predict(checkpoint, "new.csv", "--data", "zoo.csv")[2]
    write_csv(Path("zoo.csv"), *stripes([None, "bee", "cow", "dog"]))
    code, _, err = predict(checkpoint, "new.csv", "--data", "zoo.csv")
    assert (code, "class 0 was 'ant' and is 'bee'" in err) == (codes.USAGE, True)
    assert names(predict(EXPORT, "new.csv", "--data", "zoo.csv", "--json")[1]) == LABELS
