"""Builds the classifier for a version of a bundled network, for `serve` and `predict`.

The weights normally have a card, which states their architecture, class names and normalization. Published weights and
the models of earlier releases have none. Their card is derived from --data, which is compared with the model's record
of its first data set.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from paramserver.cli import flags
from paramserver.cli.flags import Flag

if TYPE_CHECKING:
    from paramserver.worker.api.client.client import Client
    from paramserver.worker.bundled.data.dataset import Dataset
    from paramserver.worker.bundled.training.card import Card
    from paramserver.worker.bundled.training.classifier import Classifier
    from paramserver.worker.bundled.training.provenance import FirstData
    from paramserver.worker.publish.weights import Weights

log = logging.getLogger(__name__)

FLAGS = (
    Flag("--data", "the training data, only for weights without a model card: published weights, and models from "
         "before 0.13.0", flags.path, metavar="digits|PATH"),
    Flag("--classes", "number of classes, with --data", flags.integer(2, 256), 10, "N"),
)  # fmt: skip
RECORD_TIMEOUT_S = 5.0


class Classifiers:
    """Creates a classifier for each version. `otherwise` is the advice for weights that `worker` has not trained."""

    def __init__(self, values: flags.Values, otherwise: str) -> None:
        self._data: str | None = values["data"]
        self._classes: int = values["classes"]
        self._otherwise = otherwise
        self._first_data: Callable[[], FirstData | None] = lambda: None
        self._derived: dict[int, Card] = {}
        """The cards from --data, by epoch. A load begins a new epoch, and may bring other classes."""

    def use_servers(self, client: Client, name: str) -> None:
        """Compare --data with the record of this model."""
        from paramserver.errors import ParameterServerError
        from paramserver.worker.bundled.training.provenance import first_data

        def fetch() -> FirstData | None:
            # Published weights have no record, and a reader's token cannot fetch one. `_check` then warns.
            with contextlib.suppress(ParameterServerError), client.model(name, timeout=RECORD_TIMEOUT_S) as model:
                return first_data(model, RECORD_TIMEOUT_S)
            return None

        self._first_data = fetch

    def read_file(self, path: str) -> Weights:
        """Read an export or a checkpoint, and compare --data with a checkpoint's record."""
        from paramserver.worker.bundled.training.provenance import KEY, FirstData
        from paramserver.worker.publish.saved_weights import read_saved

        weights, records = read_saved(path)
        if stored := [one for one in records if one.key == KEY]:
            first = min(stored, key=lambda one: (one.step, one.rank))
            self._first_data = lambda: FirstData.from_record(first.value)
        return weights

    def of(self, weights: Weights) -> Classifier:
        """Raises InvalidArgument if the meaning of the weights is unknown, and ValueError if they do not fit it."""
        from paramserver.worker.bundled.training.card import Card
        from paramserver.worker.bundled.training.classifier import Classifier

        if weights._card:
            return Classifier(Card.from_json(weights._card), weights)
        if weights.epoch not in self._derived:
            self._derived = {weights.epoch: Card.of(self._load(), "mlp", ())}
        biases = [name for layer in range(len(weights)) if (name := f"layer{layer}.bias") in weights]
        hidden = tuple(weights[name].size for name in biases[:-1])
        card = replace(self._derived[weights.epoch], network="mlp" if biases else "cnn", hidden=hidden)
        return Classifier(card, weights)

    def _load(self) -> Dataset:
        from paramserver.errors import InvalidArgument
        from paramserver.worker.bundled.data import sources

        if self._data is None:
            raise InvalidArgument(
                "the weights have no model card, which would state their classes and normalization",
                f"if `paramserver worker` trained them, pass its --data; otherwise {self._otherwise}",
            )
        data = sources.load(self._data, classes=self._classes, bad_rows="skip")
        self._check(data)
        return data

    def _check(self, data: Dataset) -> None:
        """Reject other classes than those of the model's record, and warn unless the data is known to be the same."""
        from paramserver.errors import InvalidArgument
        from paramserver.worker.bundled.data import digits
        from paramserver.worker.bundled.training.provenance import changed_classes

        first = self._first_data()
        if first is not None and (changed := changed_classes(first.classes, data.class_names)):
            raise InvalidArgument(
                f"the model was first trained on {first.source}, and {self._data} now has other classes: {changed}",
                "pass the original --data",
            )
        if first is not None and first.digest != data.digest():
            message = "the model was first trained on other images than %s has, so its normalization may differ"
            log.warning(message, self._data)
        elif first is None and self._data != digits.NAME:
            log.warning(
                "the class names and normalization come from %s, and cannot be compared with those of the training; "
                "if that data has changed since, the predictions are wrong",
                self._data,
            )
