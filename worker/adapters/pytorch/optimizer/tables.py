"""Provides the specs, learning rates and gradients of the embedding tables that a `DistributedOptimizer` trains.

`embedding/modules.py` defines the modules whose rows these tables store.
"""

from __future__ import annotations

import contextlib
import os
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

import numpy as np
import torch

from paramserver.common.listing import listed
from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.model.spec import ModelSpec
from paramserver.numerics.optimizers import OptimizerSpec, adam, sgd
from paramserver.numerics.tables.batches import RowGradients
from paramserver.numerics.tables.keys import Distinct, Keys, distinct
from paramserver.numerics.tables.optimizers import ROW_OPTIMIZERS, RowOptimizer
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import Flat
from paramserver.worker.adapters.pytorch.common.staging import to_host
from paramserver.worker.adapters.pytorch.embedding.modules import Found, check_free, read_with, tables_in
from paramserver.worker.adapters.pytorch.embedding.placeholder import rejecting_writes
from paramserver.worker.adapters.pytorch.optimizer.hyperparameters import Hyperparameters
from paramserver.worker.adapters.pytorch.optimizer.padding_rows import store_missing_zero_rows, with_zero_rows
from paramserver.worker.api.model.model import Model
from paramserver.worker.checkpoint.table_import import from_export, with_files_opened

_SHARED_COUNT = (
    "frozen table {0!r} shares its count of updates with other tables, which affects Adam's bias correction and "
    "lr_decay if you unfreeze it; to store it alone, pass optimizer={{{0!r}: ...}} to the collection"
)
_OWN_OPTIMIZER = "give the table its own optimizer, by creating it with optimizer=paramserver.adagrad(0.05)"


class ModuleTables:
    """The embedding tables of one module. The collection may be empty."""

    def __init__(self, source: Any, optimizer: Any, hyperparameters: Hyperparameters | None) -> None:
        """Find the tables in `source`, and choose an optimizer for each one.

        `hyperparameters` is None if `optimizer` is a paramserver optimizer instead of a `torch.optim` optimizer.

        Raises:
            InvalidArgument: A table has no supported optimizer.
            FailedPrecondition: Another open optimizer is training a table.
        """
        self._modules = tables_in(source) if isinstance(source, torch.nn.Module | list) else {}
        self.parameters = {name: module.touched for name, module in self._modules.items()}
        self.specs: dict[str, TableSpec] = {}
        self._hyperparameters = hyperparameters
        self._groups: dict[str, int] = {}
        """For each table, the index of the parameter group whose learning rate it follows."""
        self._first_rates: dict[str, float] = {}
        self._ahead: dict[tuple[str, int, int], tuple[Keys, Distinct, Flat]] = {}
        """The announced keys and the rows that the last step returned for them, by table name, version and edits."""
        for name, module in self._modules.items():
            check_free(name, module)
            module._check_placeholder(name)
            self.specs[name] = module._spec(self._choose_optimizer(name, optimizer), name)

    def _choose_optimizer(self, name: str, optimizer: Any) -> RowOptimizer:
        module = self._modules[name]
        if self._hyperparameters is None:
            return module.optimizer or _for_rows(name, optimizer)
        groups = optimizer.param_groups
        at = next((at for at, one in enumerate(groups) if any(p is module.touched for p in one["params"])), None)
        if at is None and module.optimizer is None:
            if module.touched.requires_grad:
                hint = (
                    "create the optimizer from the module's parameters() after you add or convert its tables, "
                    f"freeze the table, or {_OWN_OPTIMIZER}"
                )
                raise InvalidArgument(f"table {name!r} has no optimizer", hint)
            return sgd(0.0)
        group = groups[at or 0]
        self._groups[name], self._first_rates[name] = at or 0, float(group.get("initial_lr", group["lr"]))
        return module.optimizer or self._of_group(name, group)

    def _of_group(self, name: str, group: Mapping[str, Any]) -> RowOptimizer:
        """Return the row optimizer that matches the parameter group, with the group's initial learning rate."""
        assert self._hyperparameters is not None
        return _for_rows(name, self._hyperparameters.read([{**group, "lr": self._first_rates[name]}])[0])

    def creation(self, given: Mapping[str, Any] | None, *, sends: bool, found: ModelSpec | None) -> dict[str, Any]:
        """Return the table-related arguments for `Client.model`.

        Args:
            given: The initial rows that the caller passed.
            sends: Whether this rank may send initial values.
            found: The spec of the existing model, if known. The new table specs take their learning rates from it, so
                that they match the stored specs. These rates do not affect training, because each step sends its own
                rates.
        """
        if not self.specs:
            return {"initial_rows": given}
        specs = dict(self.specs)
        for table in found.tables if found is not None else ():
            if (own := specs.get(table.name)) is not None:
                rate = table.optimizer.learning_rate
                specs[table.name] = replace(own, optimizer=replace(own.optimizer, learning_rate=rate))
                if self._hyperparameters is not None and table.name not in self._groups:  # The table is frozen.
                    specs[table.name] = replace(own, optimizer=table.optimizer)
        if not sends:
            return {"tables": specs, "initial_rows": None}
        rows: dict[str, Any] = {}
        for name, module in self._modules.items():
            if module._pretrained is not None:
                rows[name] = np.arange(len(module._pretrained)), module._pretrained.to("cpu", torch.float32).numpy()
            for short, full in zip(module._members, module._names(name), strict=False):
                if module._blocks and short in module._blocks:
                    rows[full] = partial(_chunks, module._blocks[short])
        named = [spec.named(name) for name, spec in specs.items()]
        if isinstance(given, str | os.PathLike):
            given = from_export(given, named, named)
        rows = with_files_opened({**rows, **(given or {})}, named)
        for name, module in self._modules.items():
            # `Embedding` returns a pretrained padding row, but a collection of bags never reads its own.
            is_pretrained = module._pretrained is not None or bool(module._blocks)
            if module._padding_keys and (module._bag_padding or not is_pretrained):
                rows[name] = with_zero_rows(specs[name], rows.get(name), module._padding_keys)
        return {"tables": specs, "initial_rows": rows or None}

    def attach(
        self,
        model: Model,
        lookup: Callable[[dict[str, Distinct]], Mapping[str, Flat]],
        notify: Callable[[str, torch.Tensor], None],
    ) -> contextlib.ExitStack:
        """Connect the modules to their tables, and return a context manager that disconnects them.

        `lookup` reads rows. `notify` is called whenever a table's gradient changes.
        """

        tables = model.tables
        store_missing_zero_rows(model, self._modules)

        def read(keys: Mapping[str, Keys]) -> Found:
            found = {}
            for name, own in keys.items():
                # Use announced rows only for the same keys at the same version (T7 announced-rows).
                if (ahead := self._ahead.get((name, model.step, tables._edits))) and np.array_equal(ahead[0], own):
                    found[name] = ahead[1:]
            return found | read_with(lookup, {name: own for name, own in keys.items() if name not in found})

        attached = contextlib.ExitStack()
        for name, module in self._modules.items():
            placeholder, trained = module.touched, module.touched.requires_grad
            module._connect(read, name, model.tables[name].spec)
            module._notify = partial(notify, name, placeholder)
            placeholder.grad, names = None, listed(map(repr, module._members or [name]), ", ")
            attached.callback(module.__dict__.update, _read=None, _notify=None)
            attached.callback(placeholder.requires_grad_().register_hook(partial(_reject_use, names)).remove)
            placeholder.requires_grad_(trained)
            attached.enter_context(rejecting_writes(placeholder, names))
        return attached

    @property
    def announced(self) -> dict[str, Keys]:
        """The keys that `prefetch` has announced since the last step, by table name."""
        return {name: one._announced for name, one in self._modules.items() if one._announced is not None}

    @property
    def announced_by_hand(self) -> bool:
        """Whether the script has read a batch early to announce it."""
        return any(one._announced is not None and not one._looks_ahead for one in self._modules.values())

    def wait_and_read_ahead(self, model: Model, version: int, wait: Callable[[], object]) -> None:
        """Call `wait`, which waits for the step that creates `version`, and meanwhile request the announced rows."""
        self._ahead = {}
        if not (announced := self.announced):
            wait()
            return
        for name in announced:
            self._modules[name]._announced = None
        keys = {name: distinct(own) for name, own in announced.items()}
        for name, rows in (model.tables._ahead(keys, version, wait) or {}).items():
            self._ahead[name, version, model.tables._edits] = announced[name], keys[name], rows

    def rates(self, groups: Sequence[Mapping[str, Any]]) -> dict[str, float] | None:
        """Return each table's learning rate for this step. Raises FailedPrecondition if another setting has changed."""
        rates = {}
        checked: set[int] = set()
        for name, at in self._groups.items():
            own, first, now = self.specs[name].optimizer, self._first_rates[name], float(groups[at]["lr"])
            if self._modules[name].optimizer is not None:
                # This table has its own optimizer, but still follows the group's schedule. Scale its rate by the ratio
                # of the group's current rate to a reference rate. The reference is normally the group's initial rate.
                # OneCycleLR overwrites that rate, possibly after the constructor has read it, so use `max_lr` instead
                # if the group has one.
                nominal = float(groups[at].get("max_lr", first))
                now = own.learning_rate * (now / nominal if nominal else 1.0)
            elif at not in checked and (changed := self._of_group(name, groups[at])) != own:
                raise FailedPrecondition(
                    f"the optimizer of table {name!r} changed from {own} to {changed}, but only its rate can change",
                    f"{_OWN_OPTIMIZER}; if OneCycleLR or CyclicLR changed it, you can pass cycle_momentum=False",
                )
            else:
                checked.add(at)
            rates[name] = now
        return rates or None

    def rows(self, unused: str) -> dict[str, RowGradients]:
        """Return the row gradients of the tables that the step updates.

        Raises:
            InvalidArgument: A table has a gradient but no optimizer, or lacks a required gradient.
            FailedPrecondition: The placeholder parameter that represents a table in the optimizer was replaced.
        """
        found = {}
        for name, module in self._modules.items():
            own = self.specs[name].optimizer
            if module._frozen and (own.kind == "adam" or own.numbers().get("lr_decay")):
                warnings.warn(_SHARED_COUNT.format(module._members[min(module._frozen)]), stacklevel=1)
        gradients = to_host(
            {name: one for name in self._modules if (one := self._modules[name]._gradient()) is not None}
        )
        for name, module in self._modules.items():
            if module.touched is not self.parameters[name]:
                cause = f"the parameter of table {name!r} was replaced after the optimizer was created"
                raise FailedPrecondition(cause, "change the module first, and then create the optimizer")
            if name in gradients:
                if self._hyperparameters is not None and name not in self._groups:
                    raise InvalidArgument(f"table {name!r} was unfrozen, but has no optimizer", _OWN_OPTIMIZER)
                found[name] = module._batch(gradients[name])
            elif module.touched.requires_grad and unused == "zeros":
                found[name] = RowGradients.empty(self.specs[name])
            elif module.touched.requires_grad and unused == "error":
                raise InvalidArgument(
                    f"table {name!r}: expected a gradient, received none",
                    "use it in the loss, or pass unused='zeros' to leave it unchanged",
                )
        return found


def _chunks(rows: torch.Tensor) -> Iterator[tuple[Keys, Flat]]:
    yield np.arange(len(rows)), rows.to("cpu", torch.float32).numpy()


def _for_rows(name: str, optimizer: OptimizerSpec) -> RowOptimizer:
    """Return the equivalent optimizer for table rows. Raises InvalidArgument if there is no equivalent."""
    numbers: dict[str, Any] = dict(optimizer.numbers())
    if optimizer.kind in ROW_OPTIMIZERS:
        return cast(RowOptimizer, optimizer)
    if optimizer.kind == "momentum" and not numbers["momentum"]:
        return sgd(optimizer.learning_rate, weight_decay=numbers["weight_decay"])
    if optimizer.kind == "adamw" and not numbers["weight_decay"]:
        return adam(numbers.pop("learning_rate"), **numbers)
    what = {"momentum": "SGD with momentum", "adamw": "AdamW with weight decay"}.get(optimizer.kind, optimizer.kind)
    raise InvalidArgument(f"table {name!r} cannot use the optimizer {what}", _OWN_OPTIMIZER)


def _reject_use(names: str, gradient: torch.Tensor | None) -> None:
    if gradient is not None:
        raise InvalidArgument(
            f"the loss uses the parameter of table {names}, which is only a placeholder for its rows",
            "apply a penalty to the module's output, or use weight_decay",
        )
