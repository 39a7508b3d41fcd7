"""Saves and restores a Lightning Trainer's logged values and TorchMetrics state.

Schedulers and callbacks make decisions based on both, so a restarted worker needs the same values as before.
"""

from __future__ import annotations

from typing import Any

import lightning.pytorch as pl
from lightning.fabric.utilities import move_data_to_device
from lightning.pytorch.trainer.connectors.logger_connector.result import _Metadata, _ResultMetric, _Sync
from torchmetrics import Metric

_CONNECTOR = ("_callback_metrics", "_logged_metrics", "_progress_bar_metrics", "_current_fx", "_first_loop_iter")


def of_module(module: pl.LightningModule) -> dict[str, Metric]:
    return {name: one for name, one in module.named_modules() if isinstance(one, Metric)}


def capture(trainer: pl.Trainer) -> dict[str, Any]:
    return {
        "connector": {name: getattr(trainer._logger_connector, name) for name in _CONNECTOR},
        "metrics": {name: _state(one) for name, one in of_module(trainer.lightning_module).items()},
        "results": [{key: _result(one) for key, one in results.items()} for results in _results(trainer)],
    }


def restore(trainer: pl.Trainer, state: dict[str, Any]) -> None:
    state = move_data_to_device(state, trainer.strategy.root_device)
    _assign(trainer._logger_connector, state["connector"])
    metrics = of_module(trainer.lightning_module)
    for name, values in state["metrics"].items():
        _assign(metrics[name], values)
    for results, stored in zip(_results(trainer), state["results"], strict=True):
        results.clear()
        for key, one in stored.items():
            meta = _Metadata(**one["meta"])
            meta.sync = _Sync(fn=trainer.strategy.reduce, **one["sync"])
            results[key] = result = _ResultMetric(meta, one["state"]["is_tensor"])
            _assign(result, one["state"])
            if not result.is_tensor:
                result.value = metrics[meta.metric_attribute]


def _results(trainer: pl.Trainer) -> list[Any]:
    loop = trainer.fit_loop.epoch_loop
    return [loop._results, loop.val_loop._results]


def _result(result: _ResultMetric) -> dict[str, Any]:
    meta = {name: value for name, value in vars(result.meta).items() if name != "_sync"}
    return {
        "meta": meta | {"reduce_fx": result.meta.reduce_fx.__name__},
        "sync": {"_should": result.meta.sync.should, "rank_zero_only": result.meta.sync.rank_zero_only},
        "state": _state(result) | {"is_tensor": result.is_tensor, "has_reset": result.has_reset},
    }


def _state(metric: Metric) -> dict[str, Any]:
    return {name: getattr(metric, name) for name in (*metric._defaults, "_update_count", "_computed", "_forward_cache")}


def _assign(target: object, values: dict[str, Any]) -> None:
    for name, value in values.items():
        setattr(target, name, value)
