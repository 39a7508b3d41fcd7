"""What answers requests: a function or a class of the user, given as `module:name`.

A function gets the weights and what was posted:

    def predict(weights, inputs):
        return np.asarray(inputs) @ weights["w"]

A class is made once for each version, and then called for each request, for what takes long to prepare:

    class Predict:
        def __init__(self, weights):
            self.net = build()
            self.net.load_state_dict(weights.torch())

        def __call__(self, inputs): ...

Both find a model's embedding tables in `weights.tables`.

Must not know: HTTP, where weights come from.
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
from paramserver.worker.publish.table_readers import TableReaders

Predict: TypeAlias = Callable[[Any], Any]
"""What was posted, read as JSON -> what is answered, which has to fit into JSON; arrays do. Raises ValueError,
TypeError or LookupError for what cannot be answered."""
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
    def __missing__(self, name: str) -> NoReturn:
        raise MissingTensor(f"the model has no table {name!r}; it has {listed(map(repr, self), ', ') or 'none'}")


class NoPredictor(Exception):
    """`module:name` names nothing that can answer. Its cause is the error of the module itself, if there is one."""


def from_module(text: str) -> Maker:
    """Modules are looked for in the working folder, too. Raises NoPredictor."""
    module, _, name = text.partition(":")
    if "" not in sys.path:
        sys.path.insert(0, "")
    try:
        found = importlib.import_module(module)
    except ModuleNotFoundError as error:
        if error.name is None or not f"{module}.".startswith(f"{error.name}."):
            raise NoPredictor(f"module {module!r} needs {error.name!r}, which is not installed") from None
        raise NoPredictor(f"there is no module {module!r} in the current directory or on the Python path") from None
    except (Exception, SystemExit) as error:  # a script may end its process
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
    """By name, converted once for all requests, and read-only: all requests of a version share them."""
    found = _Arrays()
    found.tables = _Tables(weights.tables)
    for name, array in weights.items():
        found[name] = np.asarray(array).view()
        found[name].flags.writeable = False
    return found
