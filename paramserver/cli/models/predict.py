"""Implements `paramserver predict`, which classifies the images of a file with a network that `worker` has trained.

This module finds the weights and prints the results. `paramserver.worker.bundled` reads and classifies the images.
"""

from __future__ import annotations

import argparse
import contextlib
import json
from pathlib import Path
from typing import TYPE_CHECKING

from paramserver.cli import blas, codes, flags
from paramserver.cli.changes import JSON
from paramserver.cli.codes import CommandError
from paramserver.cli.connecting import connected, told
from paramserver.cli.evaluation import evaluation_fields, evaluation_lines
from paramserver.cli.flags import Flag
from paramserver.cli.models import classifier
from paramserver.cli.models.models import say
from paramserver.cli.text import SENTENCE_MAX, escape, listing
from paramserver.common.listing import counted, listed

if TYPE_CHECKING:
    from paramserver.worker.bundled.data.convert import Rows
    from paramserver.worker.bundled.training.card import Card
    from paramserver.worker.bundled.training.classifier import Classified, Classifier

DESCRIPTION = """\
Classify images with a network that `paramserver worker` has trained, and print the class of each. If the images have
labels, also print the accuracy. A checkpoint or an export needs no servers."""
EPILOG = """\
examples:
  paramserver predict mnist mnist_test.csv --servers 127.0.0.1:7101
  paramserver predict mnist.safetensors photos/ --json

See docs/models.md for the data formats.
"""
FILE_ENDINGS = (".safetensors", ".npz")
FLAGS = (
    Flag("MODEL", "the name of a model, or a checkpoint or export (.safetensors or .npz)", flags.path, metavar="MODEL",
         required=True),
    Flag("IMAGES", "a .csv, .npz, IDX or image file, a directory of images, or digits; of a complete data set, the "
         "test images", flags.path, metavar="IMAGES", required=True),
    flags.SERVERS,
    Flag("--bad-rows", "what to do with invalid rows: refuse the file, or skip and report them",
         flags.choice("refuse", "skip"), "refuse", "refuse|skip"),
    *classifier.FLAGS,
    Flag("--timeout", "seconds to wait for the servers to respond", flags.number(0.1, 86_400), 30.0, "SECONDS"),
    JSON,
)  # fmt: skip


def adjust(known: tuple[Flag, ...], parsed: argparse.Namespace) -> tuple[Flag, ...]:
    """Make --servers optional if MODEL is a file."""
    if not _is_file(parsed.MODEL or ""):
        return known
    return tuple(flag._replace(required=False) if flag is flags.SERVERS else flag for flag in known)


def _is_file(model: str) -> bool:
    return model.lower().endswith(FILE_ENDINGS)


def run(values: flags.Values, problems: list[str]) -> int:
    flags.raise_problems(problems, "predict")
    blas.one_thread()

    from paramserver.logs import log_to_stderr

    log_to_stderr()
    with told():
        version, network = _load(values)
        result = network.classify(_read(values["IMAGES"], network.card), values["bad_rows"])
    for line in (*result.notes, *(f"skipped: {one}" for one in result.skipped)):
        say(escape(line, SENTENCE_MAX))
    if values["json"]:
        scores = {"accuracy": None} if result.evaluation is None else evaluation_fields(result.evaluation)
        about = {"version": version, "skipped": sum(one.count for one in result.skipped)}
        print(json.dumps(about | scores | {"predictions": result.predictions}))
    else:
        print("\n".join(_lines(result, network.card)))
    return codes.OK


def _load(values: flags.Values) -> tuple[int, Classifier]:
    """Return the version of the weights, and their classifier."""
    from paramserver.errors import ParameterServerError
    from paramserver.model.spec import Mode
    from paramserver.worker.publish.subscriber import Subscriber

    name = values["MODEL"]
    classifiers = classifier.Classifiers(values, "use `paramserver serve --module`")
    with contextlib.ExitStack() as stack:
        if _is_file(name):
            weights = classifiers.read_file(name)
        else:
            client = stack.enter_context(connected(values))
            model = client.fragments(name)[0]  # This call fails for an unknown name, for which a pull would wait.
            if not (model.published if model.spec.mode is Mode.PUBLISHED else model.open):
                raise CommandError(f"{escape(name)} has no weights yet", "train it first", code=codes.REFUSED)
            classifiers.use_servers(client, name)
            weights = Subscriber(client, name).pull()
        try:
            return weights.version, classifiers.of(weights)
        except ParameterServerError:
            raise
        except ValueError as error:
            raise CommandError(escape(error, SENTENCE_MAX), "check --data and --classes", code=codes.USAGE) from None


def _read(images: str, card: Card) -> Rows:
    from paramserver.worker.bundled.data import inputs
    from paramserver.worker.bundled.data.ignored import ignored

    path = Path(images)
    rows = inputs.read(images, card.image, card.classes)
    with inputs.readable(path):
        if rows.paths and path.is_dir() and (unread := ignored(path, rows.paths)):
            rows.notes.append(f"ignored: {listed(unread, ', ')}")
    return rows


def _lines(result: Classified, card: Card) -> list[str]:
    names = [escape(one) for one in card.names or map(str, range(card.classes))]
    rows = [
        [escape(one["image"], None), names[one["class"]], f"{one['probability']:.4f}"] for one in result.predictions
    ]
    if result.evaluation is None:
        return listing(("image", "predicted", "probability"), rows)
    for row, one in zip(rows, result.predictions, strict=True):
        row.append(names[one["label"]] if "label" in one else "-")
    labelled = counted(sum(one.images for one in result.evaluation.classes), "labelled image")
    headline, *classes = evaluation_lines(result.evaluation, labelled)
    return [*listing(("image", "predicted", "probability", "label"), rows), "", *classes, headline]
