"""Holds all objects of a run, and restores them from a version in the right order.

A script runs some code between the creation of a run and its first resumed step. A change by that code holds, unless
the code has already run before the version was stored, like the beginning of a resumed epoch. To undo only such code,
the state is *held* in host memory before it, and restored again after it.
"""

from __future__ import annotations

import contextlib
import copy
import logging
from collections.abc import Iterable, Mapping
from typing import Any

import torch

from paramserver.errors import InvalidArgument, SpecMismatch
from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup, is_sharded, local_part
from paramserver.worker.adapters.pytorch.resume import resizing
from paramserver.worker.adapters.pytorch.resume.loaders import LoaderState, base_loader
from paramserver.worker.adapters.pytorch.resume.random_state import GENERATORS, GlobalRandomState
from paramserver.worker.adapters.pytorch.resume.variables import contents
from paramserver.worker.adapters.pytorch.resume.workers import OtherWorkers
from paramserver.worker.adapters.pytorch.run.state import changes
from paramserver.worker.adapters.pytorch.run.state.buckets import Buckets
from paramserver.worker.adapters.pytorch.run.state.changes import Change, Setup
from paramserver.worker.adapters.pytorch.run.state.gradients import Gradients
from paramserver.worker.adapters.pytorch.run.state.modules import ModuleState, check_kind
from paramserver.worker.adapters.pytorch.run.state.optimizers import OptimizerState
from paramserver.worker.adapters.pytorch.run.state.repetition import EpochOrigin, held, released
from paramserver.worker.adapters.pytorch.run.state.restore import StoredState, TensorCover
from paramserver.worker.tracking import ObjectState, State, Stateful, has_state_dict, is_home_made, missing

log = logging.getLogger("paramserver")

BUCKETS, RANDOM, GRADIENTS, SETUP, EPOCH, WORKERS = ".buckets", ".random", ".gradients", ".setup", ".epoch", ".workers"
"""The names of the objects that every run has. They cannot be the names of keyword arguments."""
_RESERVED = {"step", "epoch", "random"}
"""The keys that a saved file has in addition to the objects."""
ACCEPT = "to continue the run with this change, pass accept_changes=True; for a new trial, choose another name"


class RunState:
    def __init__(self, targets: Mapping[str, Any], closing: contextlib.ExitStack, *, exact: bool) -> None:
        """Wrap the script's objects until `closing` ends. All ranks must call this together. Raises InvalidArgument.

        With `exact`, a restart raises instead of continuing without a part of the state.
        """
        for name, target in targets.items():
            check_kind(name, target)
            if name in _RESERVED:
                raise InvalidArgument(f"Run({name}=...) uses a reserved name", "Run stores this value automatically")
        self.targets, self._exact = targets, exact
        nets = {name: one for name, one in targets.items() if isinstance(one, torch.nn.Module)}
        trained = {one for net in nets.values() for one in net.parameters() if one.requires_grad}
        others = set(map(id, targets.values()))
        self.modules = {name: ModuleState(name, one, trained, others) for name, one in nets.items()}
        for module in self.modules.values():
            closing.callback(module.attributes.close)
        known: dict[str, torch.Tensor]
        known = {f"{name}.{key}": one for name, own in self.modules.items() for key, one in own.parameters.items()}
        known |= {name: one for name, one in targets.items() if isinstance(one, torch.Tensor)}
        self._device = next((local_part(one).device for one in known.values()), torch.device("cpu"))
        self.optimizers = {
            # Accelerate's wrapper only delegates to the optimizer.
            name: OptimizerState(
                name, targets[name].optimizer if type(one).__name__ == "AcceleratedOptimizer" else one, known
            )
            for name, one in targets.items()
            if isinstance(one, torch.optim.Optimizer)
        }
        self.buckets = Buckets(list(nets.values()))
        self.objects: dict[str, Stateful] = {BUCKETS: self.buckets, **self.modules, **self.optimizers}
        self._plain = {
            name: ObjectState(name, one, others - {id(one)})
            for name, one in targets.items()
            if name not in self.objects and _has_own_state(one)
        }
        self.loaders = self._track_loaders(closing)
        holders = {name for name in self._plain if self._inner(name, torch.nn.Module)}
        self.weighted = [name for name in self.targets if name in {*nets, *holders, *known}]
        """The objects that hold the weights."""
        self._sharded = any(map(is_sharded, known.values()))
        self.gradients = self._watch_gradients(known)
        closing.callback(self.gradients.close)
        workers = closing.enter_context(contextlib.closing(OtherWorkers()))
        self.epoch = EpochOrigin(self._plain, self.loaders)
        self._setup = Setup({name: self._settings(name) for name in (*self.modules, *self.optimizers, *self._plain)})
        self.objects |= {**self._plain, **self.loaders, GRADIENTS: self.gradients, SETUP: self._setup}
        self.objects |= {EPOCH: self.epoch, WORKERS: workers, RANDOM: GlobalRandomState()}
        self.changed = False
        """Whether a change to the set-up was accepted."""
        self.other_data = False
        """Whether the next batch is known to differ from that of the stored job."""
        self._changes: list[Change] = []
        self._loaded: dict[str, State] = {}
        self._unscheduled = False  # Whether the stored run had a scheduler that the script lacks.
        self._flags: dict[str, Any] = {}
        self._held: dict[str, State] = {}

    def is_replicated(self, ranks: int) -> bool:
        """Return whether DDP gives this rank all weights."""
        return not self._sharded and self.buckets.replicates(ranks)

    def _track_loaders(self, closing: contextlib.ExitStack) -> dict[str, LoaderState]:
        """Track the DataLoaders first, because the first loader is the training loader."""
        found: dict[str, LoaderState] = {}
        for name, one in sorted(self.targets.items(), key=lambda item: not _wraps_loader(item[1])):
            used = any(one is source for loader in found.values() for source in loader.sources.all)
            if not used and (_wraps_loader(one) or (name in self._plain and _is_iterable(one))):
                key = f".{name}" if name in self._plain else name
                found[key] = closing.enter_context(contextlib.closing(LoaderState(name, one)))
                found[key].keeps_buffer = self._exact
                if name in self._plain:
                    self._plain[name].is_replayed = True
        return found

    def _inner(self, name: str, kind: type) -> list[Any]:
        target = self.targets[name]
        framework = name.startswith(".") or type(target).__module__.startswith("paramserver.")
        return [] if framework else [one for one in contents([target], depth=2) if isinstance(one, kind)]

    def _watch_gradients(self, known: Mapping[str, torch.Tensor]) -> Gradients:
        optimizers = [one.optimizer for one in self.optimizers.values()]
        holders = (name for name in (*self.optimizers, *self._plain) if not changes.is_scheduler(self.targets[name]))
        optimizers += [one for name in holders for one in self._inner(name, torch.optim.Optimizer)]
        nets = (
            (f"{name}.{at}", net) for name in self._plain for at, net in enumerate(self._inner(name, torch.nn.Module))
        )
        named = {f"{name}.{key}": one for name, net in nets for key, one in net.named_parameters()} | dict(known)
        distinct = {id(one): (name, one) for name, one in named.items() if one.is_leaf}
        return Gradients(dict(distinct.values()), list({id(one): one for one in optimizers}.values()))

    def _settings(self, name: str) -> dict[Any, Any]:
        if name in self.modules:
            used = any(changes.has_trained(one.optimizer) for one in self.optimizers.values())
            return {} if used else self.modules[name].settings()
        if name in self.optimizers:
            return changes.group_settings(self.optimizers[name].optimizer)
        if changes.is_scheduler(target := self.targets[name]):
            tuned = getattr(target, "optimizer", None) in changes.trained
            return {} if tuned else changes.scheduler_settings(self._plain[name])
        internal = type(target).__module__.startswith(("paramserver.", "lightning.")) or isinstance(target, GENERATORS)
        if inner := self._inner(name, torch.optim.Optimizer):
            # Its state dict is not read yet, because PyTorch's `get_state_dict` makes a new optimizer take a step.
            return changes.group_settings(inner[0])
        return {} if internal else changes.other_settings(self._plain[name].get().values)

    # --- reading

    def read(self, run: str, stored: StoredState, group: TorchGroup, relay: bool, *, accept: bool) -> None:
        """Check and download the stored state, without changing any object. Raises SpecMismatch."""
        covers: dict[str, dict[str, TensorCover]] = {}
        ranks, notes = len(stored.manifest.objects), list[str]()
        resized = ranks != group.size
        self._changes = [one for one in self._find_changes(stored.objects) if one.name in stored.objects]
        setup = stored.objects.get(SETUP, {}).get("facts", {})
        self._unscheduled = any("last_epoch" in setup[name] for name in setup.keys() - self.objects.keys())

        def changed(cause: object, *, allowed: bool = False) -> None:
            if not (accept or allowed):
                evaluate = f"; to evaluate it, pass another name and start_from={run!r}"
                raise SpecMismatch(f"run {run!r} cannot resume: {cause}", ACCEPT + evaluate * (not self.optimizers))
            notes.append(str(cause))

        def cover() -> None:
            for name in sorted(one for one in stored.objects.keys() ^ self.objects.keys() if not one.startswith(".")):
                changed(f"only the {'script' if name in self.objects else 'stored run'} has the object {name!r}")
            for name in (name for name in self.objects if name in stored.objects):
                one, description = self.objects[name], stored.objects[name]
                if name in self.modules and (cause := one.difference(description)):
                    raise SpecMismatch(f"run {run!r} cannot restore {name}: {cause}", "give a new model another name")
                if name in self.modules and (cause := self.modules[name].other_frozen(description)):
                    changed(f"in {name}, {cause}")
                if name in self.optimizers and (cause := one.difference(description)):
                    changed(f"in {name}, {cause}")
                    if description["facts"]["class"] != type(one.target).__name__:
                        continue
                if (
                    name in self.loaders
                    and (cause := resizing.change(self.loaders[name], description["facts"]))
                    and not resized
                ):
                    changed(cause, allowed=not description["facts"]["pass"])
                if name in self.loaders and resized and self._exact and not accept:
                    check_resized(run, self.loaders[name], description["facts"], ranks)
                if not (one.per_rank and group.index >= ranks) and not (name == GRADIENTS and resized):
                    copied = self.modules[name].parameters if name in self.modules else ()
                    covers[name] = stored.cover(name, one.templates(description), self._device, copied)
            for change in self._changes:
                if self._is_setting(change):  # A script may scale its rate by the number of ranks.
                    changed(change, allowed=resized or (change.name in self._plain and change.extends))
                    continue
                last = changes.other_settings(stored.objects[change.name]["state"]).get(change.key, ...)
                if accept and last == change.before:  # The run has never changed this value, so it is no counter.
                    notes.append(str(change))
                else:
                    self._changes = [one for one in self._changes if one is not change]
                    self._setup.keep(change)
                    if group.leads:
                        change.report_undone(last, acceptable=last == change.before)

        group.collect(cover)
        self.changed = bool(notes) or self._unscheduled
        if notes and group.leads:
            log.warning("run %r continues with changes: %s", run, "; ".join(notes[:5]) + "; ..." * (len(notes) > 5))
        if resized and group.leads:
            log.warning("run %r had %d ranks, and now has %d", run, ranks, group.size)
        self._loaded = stored.read(covers, group, relay)
        for name in self._plain.keys() & self._loaded.keys() & setup.keys():  # Keep the script's new entries.
            if self._plain[name].is_counters and isinstance(own := self._plain[name].get().values, dict):
                for key in (key for key in changes.other_settings(own) if key in own and key not in setup[name]):
                    self._loaded[name].values.setdefault(key, own[key])
        for name in self.loaders.keys() & self._loaded.keys():
            if resized or resizing.change(self.loaders[name], self._loaded[name].facts):
                self._loaded[name] = resizing.resized(self.loaders[name], self._loaded[name], ranks, group.index)
                self.other_data = True
                self._loaded.get(EPOCH, State(None, {})).facts.pop("loaders", None)
        for name in self.optimizers.keys() & self._loaded.keys():
            if self.optimizers[name].difference(stored.objects[name]):
                self._loaded[name] = self.optimizers[name].regrouped(self._loaded[name])

    def _find_changes(self, stored: Mapping[str, Any]) -> list[Change]:
        if SETUP in stored:
            return self._setup.changes(stored[SETUP]["facts"])
        return [
            Change(name, (at, key), before, now)
            for name, one in self.optimizers.items()
            for key, before, now in (one.old_settings(stored[name]) if name in stored else ())
            for at, group in enumerate(one.optimizer.param_groups)
            if group[key] == now or "initial_lr" in group
        ]

    def _is_setting(self, change: Change) -> bool:
        """The numbers of other objects may be meant to differ at each start, like a seed that the script draws."""
        of_group = isinstance(change.key, tuple)
        return of_group or change.name not in self._plain or changes.is_scheduler(self.targets[change.name])

    # --- restoring

    def restore_objects(self, *, again: Iterable[str] = ()) -> None:
        """Restore everything that the script can see before its loop. Hold the stored states that `again` names."""
        if self.changed:
            self._apply_changes()
        self._flags = {name: self._loaded[name].facts["training"] for name in self.modules.keys() & self._loaded.keys()}
        self._held = {name: copy.deepcopy(self._loaded[name]) for name in {BUCKETS, *again} & self._loaded.keys()}
        for name, one in self.objects.items():
            if name in self._loaded and name not in self.loaders and name not in (GRADIENTS, RANDOM):
                with missing.rejected(self._exact):
                    one.set(self._loaded.pop(name))
        for change in (own for own in self._changes if own.name in self._plain and isinstance(own.key, tuple)):
            changes.set_groups(self._inner(change.name, torch.optim.Optimizer)[0].param_groups, [change])
        changes.trained.update(self.gradients.optimizers)

    def _apply_changes(self) -> None:
        own = {name: [one for one in self._changes if one.name == name] for name in self._loaded}
        schedulers = {name: self.targets[name] for name in self._plain if changes.is_scheduler(self.targets[name])}
        for name, optimizer in self.optimizers.items():
            attached = {key: one for key, one in schedulers.items() if _drives(one, optimizer.optimizer)}
            new = bool(attached.keys() - own.keys()) if attached else self._unscheduled
            new |= any(one.key == "type" and one.name in attached for one in self._changes)
            if new or name not in own or any("lr" in one.key[1] for one in own[name]) or any(map(own.get, attached)):
                for key in changes.fast_forward(attached, self._loaded):
                    new, _ = True, self._loaded.pop(key)
            if name in own:
                groups = self._loaded[name].values.get("param_groups", ())
                changes.set_groups(groups, own[name], optimizer.optimizer.param_groups if new else ())
        for name in filter(own.get, self._plain.keys() & self._loaded.keys()):
            self._loaded[name] = changes.with_changes(self._loaded[name], own[name])
        for name in self.modules.keys() & own.keys():
            flags = {one.key.removesuffix(".requires_grad"): one.now for one in own[name]}
            facts = self._loaded[name].facts
            facts["frozen"] = [key for key in {*facts["frozen"], *flags} if not flags.get(key, False)]

    def hold(self, *, without: str = "") -> None:
        """Copy the current state of the objects that are not held yet. `undo` restores it."""
        for name in (
            name for name in (*self.modules, *self.optimizers, *self._plain) if name not in (without, *self._held)
        ):
            state = self.objects[name].get()
            facts = state.facts | {"training": self._flags[name]} if name in self._flags else state.facts
            self._held[name] = State(held(state.values), facts)

    def release(self) -> None:
        self._held = {}

    def hold_rates(self) -> None:
        """Let the current settings of the optimizers' groups survive `undo`."""
        for name in self.optimizers.keys() & self._held.keys():
            groups = self.optimizers[name].get().values["param_groups"]
            self._held[name].values["param_groups"] = held(groups)

    def undo(self, *, again: bool = False) -> None:
        """Restore what `hold` has copied. With `again`, a later call can repeat this."""
        if self._held.keys() - {BUCKETS}:
            for name in (name for name in self.objects if name in self._held):
                state = self._held[name]
                self.objects[name].set(State(released(state.values), state.facts))
            self._held = self._held if again else {}

    def restore_loaders(self) -> None:
        for name in self.loaders.keys() & self._loaded.keys():
            self.loaders[name].set(self._loaded[name])

    def resume(self) -> None:
        """Restore the rest, just before the first step."""
        repeated = self.loaders.keys() if self._held.keys() - {BUCKETS} else set()
        self.undo()
        for name in self._loaded.keys() & repeated:  # The start of the epoch may have used the loader's sources.
            if self.loaders[name].pending is not None or self.loaders[name].open_pass is None:
                self.loaders[name].set(self._loaded[name])
        for name in (GRADIENTS, RANDOM):
            if name in self._loaded:
                self.objects[name].set(self._loaded[name])
        self._loaded = {}


def check_resized(run: str, loader: LoaderState, facts: Mapping[str, Any], ranks: int) -> None:
    """Raise SpecMismatch if this job would skip samples of the epoch that another number of ranks has stored."""
    if cause := resizing.skipping(loader, facts, ranks):
        hint = f"finish the epoch with {ranks} ranks, or pass exact_resume=False to accept that"
        raise SpecMismatch(f"run {run!r} cannot resume: {cause}", hint)


def _is_iterable(target: Any) -> bool:
    container = isinstance(target, Mapping | list | torch.Tensor | torch.utils.data.Sampler)
    return hasattr(target, "__iter__") and not hasattr(target, "__next__") and not container and is_home_made(target)


def _wraps_loader(target: Any) -> bool:
    return (isinstance(target, torch.utils.data.DataLoader) or _is_iterable(target)) and base_loader(target) is not None


def _has_own_state(target: Any) -> bool:
    """The position is the only state of a DataLoader, and of a wrapper without a state dict."""
    return not isinstance(target, torch.utils.data.DataLoader) and (has_state_dict(target) or not _wraps_loader(target))


def _drives(scheduler: Any, optimizer: Any) -> bool:
    own = getattr(getattr(scheduler, "scheduler", scheduler), "optimizer", None)
    return own is optimizer or getattr(own, "optimizer", None) is optimizer
