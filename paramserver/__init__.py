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
    from paramserver.wire.job_reports import StepTimes
    from paramserver.worker.api.client.client import Client, connect
    from paramserver.worker.api.client.locks import Lock
    from paramserver.worker.api.link import Link
    from paramserver.worker.api.model.handover import Handover
    from paramserver.worker.api.model.model import Model
    from paramserver.worker.api.model.tables import Table, TableRows, Tables
    from paramserver.worker.api.replaying import replay
    from paramserver.worker.api.streams.files import FileSource
    from paramserver.worker.api.streams.kafka import KafkaSource
    from paramserver.worker.api.streams.loop import Batch
    from paramserver.worker.api.streams.source import Source
    from paramserver.worker.bundled.data.columns import read_columns
    from paramserver.worker.checkpoint.change import Change
    from paramserver.worker.concurrency.futures import Future
    from paramserver.worker.device.scaling import LossScale
    from paramserver.worker.own_rank import rank, ranks
    from paramserver.worker.publish.export import load_weights
    from paramserver.worker.publish.publisher import Published, Publisher
    from paramserver.worker.publish.subscriber import Subscriber, Weights
    from paramserver.worker.publish.table_readers import TableCopy, TableReader, TableReaders
    from paramserver.worker.types.consistency import ALLOW_STALE, LINEARIZABLE, bounded
    from paramserver.worker.types.spec import Spec, asp, bsp, rounds, ssp
    from paramserver.worker.types.string_keys import hash_keys
    from paramserver.worker.types.table_spec import table
    from paramserver.worker.types.tensors import Contributed, Pushed, Tensors

_HOMES = {
    # The module that defines each public name. An empty string means that the name is itself a submodule.
    "Batch": "paramserver.worker.api.streams.loop",
    "Client": "paramserver.worker.api.client.client",
    "Contributed": "paramserver.worker.types.tensors",
    "Codec": "paramserver.numerics.types",
    "ALLOW_STALE": "paramserver.worker.types.consistency",
    "LINEARIZABLE": "paramserver.worker.types.consistency",
    "FileSource": "paramserver.worker.api.streams.files",
    "Future": "paramserver.worker.concurrency.futures",
    "GradientCodec": "paramserver.numerics.types",
    "Handover": "paramserver.worker.api.model.handover",
    "KafkaSource": "paramserver.worker.api.streams.kafka",
    "Link": "paramserver.worker.api.link",
    "Lock": "paramserver.worker.api.client.locks",
    "LossScale": "paramserver.worker.device.scaling",
    "Model": "paramserver.worker.api.model.model",
    "NonFinite": "paramserver.model.spec",
    "Published": "paramserver.worker.publish.publisher",
    "Publisher": "paramserver.worker.publish.publisher",
    "Pushed": "paramserver.worker.types.tensors",
    "StepTimes": "paramserver.wire.job_reports",
    "Reduction": "paramserver.model.spec",
    "Source": "paramserver.worker.api.streams.source",
    "Spec": "paramserver.worker.types.spec",
    "Subscriber": "paramserver.worker.publish.subscriber",
    "TensorSpec": "paramserver.model.spec",
    "Change": "paramserver.worker.checkpoint.change",
    "Table": "paramserver.worker.api.model.tables",
    "TableCopy": "paramserver.worker.publish.table_readers",
    "TableReader": "paramserver.worker.publish.table_readers",
    "TableReaders": "paramserver.worker.publish.table_readers",
    "TableRows": "paramserver.worker.api.model.tables",
    "Tables": "paramserver.worker.api.model.tables",
    "Tensors": "paramserver.worker.types.tensors",
    "Tls": "paramserver.net.tls",
    "Weights": "paramserver.worker.publish.subscriber",
    "adagrad": "paramserver.numerics.optimizers",
    "adam": "paramserver.numerics.optimizers",
    "adamw": "paramserver.numerics.optimizers",
    "aio": "",
    "asp": "paramserver.worker.types.spec",
    "bounded": "paramserver.worker.types.consistency",
    "bsp": "paramserver.worker.types.spec",
    "connect": "paramserver.worker.api.client.client",
    "errors": "",
    "ftrl": "paramserver.numerics.tables.optimizers",
    "flower": "",
    "hash_keys": "paramserver.worker.types.string_keys",
    "jax": "",
    "lightning": "",
    "load_weights": "paramserver.worker.publish.export",
    "momentum": "paramserver.numerics.optimizers",
    "rank": "paramserver.worker.own_rank",
    "ranks": "paramserver.worker.own_rank",
    "read_columns": "paramserver.worker.bundled.data.columns",
    "replay": "paramserver.worker.api.replaying",
    "rmsprop": "paramserver.numerics.optimizers",
    "rounds": "paramserver.worker.types.spec",
    "ssp": "paramserver.worker.types.spec",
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
    "StepTimes",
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
    "rank",
    "ranks",
    "read_columns",
    "replay",
    "rmsprop",
    "rounds",
    "rowwise_adagrad",
    "sgd",
    "ssp",
    "table",
]


def __getattr__(name: str) -> Any:
    # Names are imported on first use, because servers import this package too and do not need the worker code.
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if not home:
        return import_module(f"{__name__}.{name}")
    return getattr(import_module(home), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
