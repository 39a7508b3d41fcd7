"""Loads the predictor: the user's function or class that handles requests, given as `module:name`.

A function receives the weights and the posted JSON value:

    def predict(weights, inputs):
        return np.asarray(inputs) @ weights["w"]

Use a class if preparation is slow. It is instantiated once per version, and the instance is called for each request:

    class Predict:
        def __init__(self, weights):
            self.net = build()
            self.net.load_state_dict(weights.torch())

        def __call__(self, inputs): ...

In both cases, the model's embedding tables are in `weights.tables`.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NoReturn, TypeAlias

import numpy as np
import numpy.typing as npt

from paramserver.common.listing import listed
from paramserver.worker.publish.subscriber import Weights
from paramserver.worker.publish.table_readers import TableReader, TableReaders

Predict: TypeAlias = Callable[[Any], Any]
"""A function from the posted JSON value to the predictions, which may contain JSON types and arrays. It raises
ValueError, TypeError or LookupError for invalid inputs.
"""
Maker: TypeAlias = Callable[[Weights], Predict]


class MissingTensor(KeyError):
    """The predictor asked for a tensor that the version does not have. Unlike a `KeyError` about the inputs, this is
    not the client's fault."""

    def __str__(self) -> str:
        return str(self.args[0])


class _Arrays(dict[str, npt.NDArray[Any]]):
    tables: TableReaders

    def __missing__(self, name: str) -> NoReturn:
        raise MissingTensor(f"the weights have no tensor {name!r}; they have {listed(map(repr, self), ', ')}")


class _Tables(TableReaders):
    def __missing__(self, name: str) -> TableReader:
        try:
            return super().__missing__(name)
        except KeyError:
            known = listed(map(repr, self), ", ") or "none"
            raise MissingTensor(f"the model has no table {name!r}; it has {known}") from None


class NoPredictor(Exception):
    """`module:name` does not refer to a usable predictor. If the import raised, `__cause__` is that error."""


def from_module(text: str) -> Maker:
    """Import the predictor `module:name`, also searching the current directory. Raises NoPredictor."""
    module, _, name = text.partition(":")
    if "" not in sys.path:
        sys.path.insert(0, "")
    try:
        found = importlib.import_module(module)
    except ModuleNotFoundError as error:
        if error.name is None or not f"{module}.".startswith(f"{error.name}."):
            raise NoPredictor(f"module {module!r} needs {error.name!r}, which is not installed") from None
        raise NoPredictor(f"there is no module {module!r} in the current directory or on the Python path") from None
    except (Exception, SystemExit) as error:  # A script may call sys.exit() when it is imported.
        raise NoPredictor(f"module {module!r} cannot be imported: {type(error).__name__}: {error}") from error
    predictor = getattr(found, name, None)
    if not callable(predictor):
        if predictor is None:
            raise NoPredictor(f"module {module!r} has no {name!r}")
        raise NoPredictor(f"{name!r} in module {module!r} is neither a function nor a class")
    if isinstance(predictor, type):
        return predictor
    return lambda weights: partial(predictor, arrays(weights))


def arrays(weights: Weights) -> Mapping[str, npt.NDArray[Any]]:
    """Convert the tensors to NumPy arrays. The arrays are read-only, because all requests for a version share them."""
    found = _Arrays()
    found.tables = _Tables(weights.tables)
    for name, array in weights.items():
        found[name] = np.asarray(array).view()
        found[name].flags.writeable = False
    return found
