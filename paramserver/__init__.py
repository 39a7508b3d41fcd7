"""Fault-tolerant data-parallel training on Raft-replicated parameter servers.

Start with `paramserver.connect()`, or with `paramserver.torch.DistributedOptimizer` in a PyTorch script.
"""

import sys
from importlib import import_module

from paramserver._old_pickles import Finder as _Finder

sys.meta_path.append(_Finder())

# This replaces `typing.TYPE_CHECKING`, and type checkers treat it in the same way. Importing `typing` would take longer
# than running the rest of this module.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from paramserver import aio, errors, jax
    from paramserver import torch as torch
    from paramserver import vllm as vllm
    from paramserver.model.spec import NonFinite, Reduction, TensorSpec
    from paramserver.net.tls import Tls
    from paramserver.numerics.optimizers import adagrad, adam, adamw, momentum, rmsprop, sgd
    from paramserver.numerics.tables.optimizers import ftrl, rowwise_adagrad
    from paramserver.numerics.types import Codec, GradientCodec
    from paramserver.worker import (
        ALLOW_STALE,
        LINEARIZABLE,
        Client,
        Contributed,
        Future,
        Handover,
        Link,
        Lock,
        LossScale,
        Model,
        Published,
        Publisher,
        Pushed,
        Spec,
        Subscriber,
        Table,
        TableCopy,
        TableReader,
        TableReaders,
        TableRows,
        Tables,
        Tensors,
        Weights,
        asp,
        bounded,
        bsp,
        connect,
        load_weights,
        replay,
        rounds,
        ssp,
    )
    from paramserver.worker.api.streams.files import FileSource
    from paramserver.worker.api.streams.kafka import KafkaSource
    from paramserver.worker.api.streams.loop import Batch
    from paramserver.worker.api.streams.source import Source
    from paramserver.worker.bundled.data.columns import read_columns
    from paramserver.worker.checkpoint.change import Change
    from paramserver.worker.types.string_keys import hash_keys
    from paramserver.worker.types.table_spec import table

_HOMES = {
    # The module that defines each public name. An empty string means that the name is itself a submodule.
    "Batch": "paramserver.worker.api.streams.loop",
    "Client": "paramserver.worker",
    "Contributed": "paramserver.worker",
    "Codec": "paramserver.numerics.types",
    "ALLOW_STALE": "paramserver.worker",
    "LINEARIZABLE": "paramserver.worker",
    "FileSource": "paramserver.worker.api.streams.files",
    "Future": "paramserver.worker",
    "GradientCodec": "paramserver.numerics.types",
    "Handover": "paramserver.worker",
    "KafkaSource": "paramserver.worker.api.streams.kafka",
    "Link": "paramserver.worker",
    "Lock": "paramserver.worker",
    "LossScale": "paramserver.worker",
    "Model": "paramserver.worker",
    "NonFinite": "paramserver.model.spec",
    "Published": "paramserver.worker",
    "Publisher": "paramserver.worker",
    "Pushed": "paramserver.worker",
    "Reduction": "paramserver.model.spec",
    "Source": "paramserver.worker.api.streams.source",
    "Spec": "paramserver.worker",
    "Subscriber": "paramserver.worker",
    "TensorSpec": "paramserver.model.spec",
    "Change": "paramserver.worker.checkpoint.change",
    "Table": "paramserver.worker",
    "TableCopy": "paramserver.worker",
    "TableReader": "paramserver.worker",
    "TableReaders": "paramserver.worker",
    "TableRows": "paramserver.worker",
    "Tables": "paramserver.worker",
    "Tensors": "paramserver.worker",
    "Tls": "paramserver.net.tls",
    "Weights": "paramserver.worker",
    "adagrad": "paramserver.numerics.optimizers",
    "adam": "paramserver.numerics.optimizers",
    "adamw": "paramserver.numerics.optimizers",
    "aio": "",
    "asp": "paramserver.worker",
    "bounded": "paramserver.worker",
    "bsp": "paramserver.worker",
    "connect": "paramserver.worker",
    "errors": "",
    "ftrl": "paramserver.numerics.tables.optimizers",
    "flower": "",
    "hash_keys": "paramserver.worker.types.string_keys",
    "jax": "",
    "lightning": "",
    "load_weights": "paramserver.worker",
    "momentum": "paramserver.numerics.optimizers",
    "read_columns": "paramserver.worker.bundled.data.columns",
    "replay": "paramserver.worker",
    "rmsprop": "paramserver.numerics.optimizers",
    "rounds": "paramserver.worker",
    "ssp": "paramserver.worker",
    "rowwise_adagrad": "paramserver.numerics.tables.optimizers",
    "sgd": "paramserver.numerics.optimizers",
    "table": "paramserver.worker.types.table_spec",
    "torch": "",
    "transformers": "",
    "vllm": "",
}

__all__ = [
    "ALLOW_STALE",
    "LINEARIZABLE",
    "Batch",
    "Change",
    "Client",
    "Codec",
    "Contributed",
    "FileSource",
    "Future",
    "GradientCodec",
    "Handover",
    "KafkaSource",
    "Link",
    "Lock",
    "LossScale",
    "Model",
    "NonFinite",
    "Published",
    "Publisher",
    "Pushed",
    "Reduction",
    "Source",
    "Spec",
    "Subscriber",
    "Table",
    "TableCopy",
    "TableReader",
    "TableReaders",
    "TableRows",
    "Tables",
    "TensorSpec",
    "Tensors",
    "Tls",
    "Weights",
    "adagrad",
    "adam",
    "adamw",
    "aio",
    "asp",
    "bounded",
    "bsp",
    "connect",
    "errors",
    "ftrl",
    "hash_keys",
    "jax",
    "load_weights",
    "momentum",
    "read_columns",
    "replay",
    "rmsprop",
    "rounds",
    "rowwise_adagrad",
    "sgd",
    "ssp",
    "table",
]


def __getattr__(name: str) -> "Any":
    # Names are imported on first use, because servers import this package too and do not need the worker code.
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if not home:
        return import_module(f"{__name__}.{name}")
    return getattr(import_module(home), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
