"""Runs `DistributedOptimizer` for a rank that consists of a whole process group.

DDP or FSDP2 averages the gradients within the group, and the servers average them across groups. The first process
holds the group's rank. Each process exchanges only a part of the model with the servers, called its share, so no
process needs a copy of the complete model.

All processes must make the same calls in the same order. `group.decide` runs a function in the first process and
broadcasts its result. `group.collect` runs a function in every process and gathers the results.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from paramserver.errors import FailedPrecondition, Gone, InvalidArgument
from paramserver.model.spec import ModelSpec
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.wire.records import Record
from paramserver.worker.adapters.pytorch.common import run_facts
from paramserver.worker.adapters.pytorch.common.connection import OptimizerClient
from paramserver.worker.adapters.pytorch.common.module_tensors import ModuleTensors
from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup, group_of, is_sharded, local_part
from paramserver.worker.adapters.pytorch.embedding.modules import check_no_tables
from paramserver.worker.adapters.pytorch.optimizer.gradients.collector import Scaling
from paramserver.worker.adapters.pytorch.optimizer.gradients.final_gradients import FinalGradients
from paramserver.worker.adapters.pytorch.optimizer.groups.group_model import GroupModel, GroupTracker
from paramserver.worker.adapters.pytorch.optimizer.groups.group_weights import GroupWeights, module_of
from paramserver.worker.adapters.pytorch.optimizer.hyperparameters import to_torch
from paramserver.worker.adapters.pytorch.optimizer.options import Options
from paramserver.worker.adapters.pytorch.optimizer.participant import Participant
from paramserver.worker.adapters.pytorch.optimizer.settings import OptimizerSettings
from paramserver.worker.adapters.pytorch.optimizer.state import moments
from paramserver.worker.adapters.pytorch.optimizer.weights import frozen, loading
from paramserver.worker.adapters.run_identity import RunIdentity
from paramserver.worker.adapters.shares import initial
from paramserver.worker.adapters.shares.connections import Connections
from paramserver.worker.adapters.shares.initial import with_values
from paramserver.worker.adapters.shares.steps import SharedSteps
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.checkpoint.change import reject_ranks
from paramserver.worker.environment import RANK, RANKS, rank_from_environment
from paramserver.worker.push.gradients import Norms
from paramserver.worker.push.initial_values import SentByCaller

_COMMON_OPTIONS = ("name", "rank", "ranks", "overlap", "unused", "timeout", "store_frozen", "exact_resume")


# The next four functions handle weights that the script loads after it creates the optimizer. They are the
# process-group versions of the functions in `weights/loading.py`.


def _digests(weights: GroupWeights, names: Iterable[str]) -> list[bytes]:
    """Return the digest of each complete tensor in the first process, and an empty list in the others."""
    wholes = ((name, weights.whole(name)) for name in names)
    return [loading.digest_of(name, whole.float().numpy()) for name, whole in wholes if whole is not None]


def were_loaded_before(steps: SharedSteps, weights: GroupWeights, names: list[str], timeout: float | None) -> bool:
    digests = _digests(weights, names)

    def recorded() -> bool:
        record, _ = steps_of(steps.model).get_record(steps.model.step, loading.LOADED, 0, timeout)
        return record is not None and all(one in record.value for one in digests)

    return steps.group.decide(recorded)


def replace_model(
    connections: Connections, steps: SharedSteps, weights: GroupWeights, timeout: float | None
) -> int | None:
    """Replace the model on the servers with a new one that starts from the module's weights, and reopen it.

    Return the rank that uploaded the weights.
    """
    record = Record(loading.LOADED, 0, 0, b"".join(_digests(weights, steps.share.places)))

    def replace(values: SentByCaller) -> int | None:
        client = connections.client
        current = steps_of(steps.model).description
        return loading.replace_once(
            client, steps.model, lambda: initial.load(client, current, values, record, timeout), timeout
        )

    return initial.with_values(connections, replace, weights.values, timeout, with_state=True)


def check_same(steps: SharedSteps, weights: GroupWeights, loader: int | None, timeout: float | None) -> None:
    """Raise FailedPrecondition if the weights that this group loaded differ from the model's new initial weights."""
    own, stored = (steps.share.split(one) for one in (weights.values(steps.share), steps.pull_exactly(0, timeout)))

    def check() -> None:
        for name in weights.parameters.keys() & own.keys():
            if not np.array_equal(own[name], stored[name], equal_nan=True):
                raise loading.different(f"this rank has loaded different values for {name!r} than rank {loader}")

    steps.group.collect(check)


class MultiProcess(Participant):
    """The implementation of `DistributedOptimizer` in one process of the group."""

    gradients: FinalGradients
    _group: TorchGroup
    _weights: GroupWeights

    def __init__(self, owner: torch.optim.Optimizer, optimizer: Any, named_parameters: Any, options: Options) -> None:
        """Open the model. `owner` is the `DistributedOptimizer` that the script calls."""
        if options.model["local_update"]:
            cause = "local_update=True is not supported with DDP, FSDP2 or a process group"
            raise InvalidArgument(cause, "leave it out; a group sends its gradient only after the backward pass")
        module = named_parameters if isinstance(named_parameters, torch.nn.Module) else _from_pairs(named_parameters)
        feature = "training with DDP, FSDP2 or a process group"
        tensors = ModuleTensors(module, feature)
        check_no_tables(module, feature)
        if isinstance(optimizer, OptimizerSpec):
            optimizer = to_torch(optimizer, list(tensors.parameters.values()))
        settings = OptimizerSettings(owner, optimizer, options.unused)
        self._wrappers = [one for one in module.modules() if isinstance(one, DistributedDataParallel)]
        group = group_of(tensors.parameters, self._wrappers, options.process_group)
        super().__init__(settings, options, group)
        self._averages = not self._wrappers and not any(map(is_sharded, tensors.parameters.values()))
        """Whether this class must average the gradients within the group, because neither DDP nor FSDP2 does."""
        shapes = {f"tensor {name!r}": (tuple(tensors[name].shape), tensors[name].dtype) for name in tensors}
        common = {key: getattr(options, key) for key in _COMMON_OPTIONS} | {"optimizer": type(optimizer)}
        group.agree("DistributedOptimizer", {**options.model, **common, **shapes}, self._timeout)
        rank, ranks = _rank_of(group, options.rank, options.ranks)
        self._weights = GroupWeights(tensors, group, optimizer.param_groups)
        with contextlib.ExitStack() as undo:
            initial = self._weights_digest()
            self._real = self._open(undo, rank=rank, ranks=ranks, timeout=self._timeout, **options.model)
            self._divide()
            undo.callback(lambda: self._steps.close())
            self._steps.pull(self._timeout)
            self._weights.copy_in()
            self._shared = GroupModel(group, self._real, self.begin_step)
            self.model = self._shared  # type: ignore[assignment]
            self._opened_at = self._shared.step
            current = all(group.collect(lambda: initial == self._weights_digest()))
            self._spec, self._had_current_weights = self._steps.share.layout.spec, current
            group.decide(lambda: self._identify(initial, current))
            # Changes to the gradients after backward() are allowed in two cases. With only one group, `.grad` already
            # holds the global mean. In asynchronous training, the gradients of different groups are not averaged.
            averaged = self._shared.ranks > 1 and not self.options.asynchronous
            watch = options.overlap and averaged
            self.gradients = FinalGradients(module, self._weights.parameters, watch=watch, averaged=averaged)
            undo.callback(self.gradients.close)
            self._closing = undo.pop_all()

    def _open(self, undo: contextlib.ExitStack, **options: Any) -> Model | None:
        """Connect to the servers and open the model. Return the model in the first process, and None in the others."""
        group, weights, timeout = self._group, self._weights, self._timeout
        servers, name, store_frozen = self.options.servers, self.options.name, self.options.store_frozen
        clients, models = list[Client](), list[Model]()
        if "tables" in options or options.pop("initial_rows", None):
            raise InvalidArgument("a process group cannot train embedding tables", "make each process a rank")
        reject_ranks(options.get("change"), "a process group")

        def connect() -> list[str]:
            connection = OptimizerClient(servers, timeout, self.settings.TIMEOUT_S)
            undo.callback(connection.close)
            clients.append(connection.client)
            return frozen.local_names(connection.client, name, weights.frozen(), store_frozen, timeout)

        marks = weights.keep_local(group.decide(connect))
        self._connections = Connections(group, clients[0] if group.leads else servers)
        undo.callback(self._connections.close)

        def open_model(values: SentByCaller) -> None:
            tensors, initial = weights.specs(), values if options["rank"] in (0, "any") else None

            def open_with(found: ModelSpec | None = None, **optimizers: Any) -> Model:
                specs = frozen.tensors_for(tensors, marks, found)
                return clients[0].model(name, specs, initial=initial, **optimizers, **options)

            models.append(undo.enter_context(self.settings.open_model(clients[0], open_with, cast(Any, weights))))

        def gather() -> dict[str, Any]:
            wholes = ((one.name, weights.whole(one.name)) for one in weights.specs())
            return {name: whole.float().numpy() for name, whole in wholes if whole is not None}

        with_values(self._connections, open_model, weights.values, timeout, gather=gather)
        return models[0] if models else None

    def _weights_digest(self) -> bytes:
        trained = (one for one in self._weights.parameters.values() if one.requires_grad)
        return run_facts.weights_digest(local_part(one).detach().requires_grad_() for one in trained)

    def _identify(self, initial: bytes, current: bool) -> None:
        client, facts = self._connections.client, self._hyperparameters()
        self._run = RunIdentity(client, self._shared.real, facts, initial, lambda: current, self._timeout)

    def _divide(self) -> None:
        """Give each process its share of the model that the first process has opened."""
        norms = Norms(self.options.model.get("clip_norm"), self.options.model.get("reject_norm"))
        self._steps = SharedSteps(self._connections, self._real, norms)
        self._weights.attach(self._steps, self.options.model)

    # --- a step

    @property
    def processes(self) -> int:
        return self._shared.ranks * self._group.size

    def step(self, scaling: Scaling | None, timeout: float | None) -> bool:
        if self._shared.step < self._applied:
            return self._pass_over()
        if not self.gradients.waiting:
            self._submit(scaling)
            self.gradients.waiting = True
        self._weights.copy_in(self._steps.wait(timeout))
        self._shared.run(lambda: None)
        self.gradients.discard()
        self.gradients.waiting = self.gradients.replaying = False
        self._stepped(identical=self._real is not None and steps_of(self._real).identical)
        return True

    def _submit(self, scaling: Scaling | None) -> None:
        """Validate the step in every process, and then start it."""
        parameters = self._weights.parameters

        def own() -> list[Any]:
            overflow = scaling is not None and scaling.overflow
            if not overflow:
                self.gradients.check_unchanged(unscaled=scaling is not None and scaling.scale is None)
            present = [name for name, one in parameters.items() if one.grad is not None]
            return [overflow, [str(one) for one in self.settings.current()], present]

        overflows, groups, present = zip(*self._group.collect(own), strict=True)
        _check_equal(groups, present)
        self.gradients.uses.stepping(unscaled=scaling is not None and scaling.scale is None)
        buffers = self._before_step()
        skip = any(overflows) or self.gradients.replaying
        names = self._updated(set(present[0]))
        if self._averages and self._group.size > 1:
            for parameter in parameters.values():
                self._group.average(parameter.grad)
        factor = None if scaling is None or scaling.scale is None else 1 / float(scaling.scale)
        names = [] if skip else names
        codecs = self._weights.copy_out(names, buffers, factor)
        hyperparameters = self.settings.for_step(replaying=self.gradients.replaying)
        self._steps.push(names, buffers, hyperparameters, skip=skip, codecs=codecs, resting=self._weights.resting)

    def _updated(self, present: set[str]) -> list[str]:
        """Return the parameters that the step updates. Raises InvalidArgument if a required gradient is missing."""
        unused, never = self.settings.unused, self.options.model.get("frozen", ())
        trained = [name for name in self._steps.share.places if name in self._weights.parameters and name not in never]
        self.settings.check_missing([name for name in trained if name not in present])
        return [name for name in trained if name in present or unused != "skip"]

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Enter `no_sync()` of the DDP wrappers. A group never sends anything to the servers before `step()`."""
        with contextlib.ExitStack() as stack:
            for wrapper in self._wrappers:
                stack.enter_context(wrapper.no_sync())
            yield

    # --- resuming

    def _new_tracker(self, objects: dict[str, Any]) -> GroupTracker:
        arguments = self._weights, self.settings.param_groups, objects, self._timeout, self._check_before_first_step
        return GroupTracker(self._group, self._shared, *arguments)

    @property
    def _own_client(self) -> Client | None:
        return self._connections.client if self._group.leads or self._steps.share.shards else None

    def _import(self, step: int, state: Mapping[str, Any]) -> None:
        group = self._group
        wholes = ((one.name, self._weights.whole(one.name)) for one in self._spec.tensors)
        values = {name: whole.float().numpy() for name, whole in wholes if whole is not None}
        gathered = {
            name: {key: group.gather(one) if torch.is_tensor(one) else one for key, one in sorted(entry.items())}
            for name, entry in state.items()
        }
        fill = functools.partial(moments.fill, state=gathered)
        self._shared.run(
            lambda: loading.start_at(self._connections.client, self._shared.real, step, values, fill, self._timeout)
        )
        self._steps.close()
        self._divide()
        self._weights.resting = []
        self.broadcast_parameters()

    def _load_previous(self) -> bool:
        kept = True
        try:
            # In asynchronous training the blocks have no common earlier version, so keep the newest weights.
            if not self.options.asynchronous:
                self._steps.pull(self._timeout, self._steps.step - 1)
        except Gone:
            kept = False
            self._steps.pull(self._timeout)
        self._weights.copy_in()
        return kept

    def _seek(self, step: int) -> None:
        self._steps.seek(step)
        self._shared.run(lambda: None)

    # --- weights that were changed outside a step

    def _make_initial(self, parameters: list[str]) -> None:
        loader = replace_model(self._connections, self._steps, self._weights, self._timeout)
        self._steps.close()
        self._divide()
        check_same(self._steps, self._weights, loader, self._timeout)
        self._weights.accept(parameters)
        self._weights.resting = []

    def _were_loaded_before(self, parameters: list[str]) -> bool:
        return were_loaded_before(self._steps, self._weights, parameters, self._timeout)

    def _reset_weights(self) -> None:
        self._weights.copy_in()

    def broadcast_parameters(self) -> None:
        if self.gradients.waiting:
            raise FailedPrecondition(f"step {self._shared.step} is in flight", "call step() to finish it first")
        if not self.gradients.replaying:
            self._steps.pull(self._timeout)
        self._weights.copy_in()
        self._shared.run(lambda: None)

    def broadcast_buffers(self, module: torch.nn.Module) -> None:
        """Raise FailedPrecondition, because every step already synchronizes the buffers of a group."""
        raise FailedPrecondition(
            "broadcast_buffers() is not available for a process group",
            "pass the module to the optimizer, which then synchronizes its buffers in every step",
        )

    def close(self) -> None:
        if self.tracker is not None:
            self.tracker.close()
        self._closing.close()


def _check_equal(groups: Sequence[list[str]], present: Sequence[list[str]]) -> None:
    """Raise an error if the processes differ in their hyperparameters, or in which parameters have a gradient."""
    for index, own in enumerate(groups):
        if own != groups[0]:
            raise FailedPrecondition(
                f"process {index} of the group has the hyperparameters {own}, and process 0 has {groups[0]}",
                "step the scheduler in every process",
            )
    if differing := {name for own in present for name in set(present[0]) ^ set(own)}:
        raise InvalidArgument(
            f"only some processes of the group have a gradient for {min(differing)!r}",
            "with DistributedDataParallel, pass find_unused_parameters=True",
        )


def _from_pairs(pairs: Any) -> torch.nn.Module:
    try:
        return module_of((name.removeprefix("module."), tensor) for name, tensor in pairs)
    except TypeError, ValueError, AttributeError:
        raise InvalidArgument("named_parameters", "expected the module, or net.named_parameters()") from None


def _rank_of(group: TorchGroup, rank: Any, ranks: int | None) -> tuple[Any, int]:
    """Return the group's rank and the number of groups.

    RANK and WORLD_SIZE count processes instead of groups, so they cannot be used directly.
    """
    own = group.collect(lambda: os.environ.get(RANK[0], ""))
    if own[0] and len(set(own)) == 1:  # The launcher gave all processes one rank, so that is the group's rank.
        names = (RANK[0], RANKS[0])
        return rank_from_environment(rank, ranks, {name: os.environ.get(name, "") for name in names})
    world, first = dist.get_world_size(), group.ranks[0]
    if rank is None and (world % group.size or group.ranks != list(range(first, first + group.size))):
        raise InvalidArgument(
            f"cannot infer a rank for the group of processes {group.ranks}",
            "pass rank= and ranks=, which count groups",
        )
    return first // group.size if rank is None else rank, world // group.size if ranks is None else ranks
