"""Opens the model for a rank that is a single process, and keeps the module equal to it.

The subclasses in `server_update.py` and `worker_update.py` run the steps.
"""

from __future__ import annotations

import abc
import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch

from paramserver.errors import InvalidArgument, ParameterServerError
from paramserver.model.spec import Mode, ModelSpec
from paramserver.numerics.optimizers import sgd
from paramserver.worker.adapters.pytorch.common import run_facts
from paramserver.worker.adapters.pytorch.common.connection import OptimizerClient
from paramserver.worker.adapters.pytorch.embedding.omitted_rows import without_rows
from paramserver.worker.adapters.pytorch.optimizer.deadlocks import Deadlocks
from paramserver.worker.adapters.pytorch.optimizer.gradients.all_reduce import AllReduce
from paramserver.worker.adapters.pytorch.optimizer.gradients.collector import GradientCollector
from paramserver.worker.adapters.pytorch.optimizer.options import Options
from paramserver.worker.adapters.pytorch.optimizer.participant import Participant
from paramserver.worker.adapters.pytorch.optimizer.settings import OptimizerSettings
from paramserver.worker.adapters.pytorch.optimizer.state.large_objects import SharingTracker
from paramserver.worker.adapters.pytorch.optimizer.state.shared_state import SharedState
from paramserver.worker.adapters.pytorch.optimizer.state.tracking import Tracker
from paramserver.worker.adapters.pytorch.optimizer.tables import ModuleTables
from paramserver.worker.adapters.pytorch.optimizer.weights import frozen, loading
from paramserver.worker.adapters.pytorch.optimizer.weights.module_weights import ModuleWeights
from paramserver.worker.adapters.pytorch.optimizer.weights.transfer import WeightTransfer
from paramserver.worker.adapters.run_identity import RunIdentity
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.checkpoint.contents import Checkpoint
from paramserver.worker.environment import rank_from_environment
from paramserver.worker.group import WorkerGroup


class SingleProcess(Participant):
    """The implementation of `DistributedOptimizer` for a rank that has only one process."""

    gradients: GradientCollector | AllReduce
    _weights: ModuleWeights

    def __init__(self, settings: OptimizerSettings, source: Any, options: Options, stored: Mapping[str, Any]) -> None:
        """Open the model with the `Client.model` arguments in `stored`, and set the module to its weights."""
        super().__init__(settings, options, WorkerGroup())
        timeout = options.timeout
        with contextlib.ExitStack() as undo:
            self._tables = ModuleTables(source, settings.optimizer, settings.hyperparameters)
            placeholders = list(self._tables.parameters.values())
            groups = settings.optimizer.param_groups if settings.grouped else None
            self._weights = ModuleWeights(source, groups, placeholders)
            undo.callback(self._weights.close)
            connection = OptimizerClient(options.servers, timeout, settings.TIMEOUT_S)
            undo.callback(connection.close)
            self.client = connection.client
            if self._weights.renamed and frozen.has_any(self.client, options.name, self._weights.renamed, timeout):
                self._weights = ModuleWeights(source, groups, placeholders, old_names=True)
                undo.callback(self._weights.close)
            if settings.grouped:
                names = self._weights.frozen()
                self._weights.keep_local(
                    frozen.local_names(self.client, options.name, names, options.store_frozen, timeout)
                )
            initial = run_facts.weights_digest(self._weights.parameters.values())
            self.model = self._open_model(options.name, options.rank, options.ranks, **stored)
            undo.callback(self.model.close)
            self._steps = steps = steps_of(self.model)
            self.deadlocks = Deadlocks(self.model, self._phase_causes)
            self.shared = SharedState(self.client, self.model, self.deadlocks, timeout)
            undo.callback(self.shared.close)
            self.transfer = WeightTransfer(self.model, self._weights, stored, timeout)
            self._opened_at = self.model.step
            current = initial == run_facts.weights_digest(self._weights.parameters.values())
            self._spec, self._had_current_weights = self.model.spec, current
            facts = self._hyperparameters()
            self._run = RunIdentity(self.client, self.model, facts, initial, lambda: current, timeout)
            self.gradients = self._new_gradients(undo)
            self._closing = undo.pop_all()
        steps.between_steps, steps.before_stream = self.begin_step, self.use_positions
        if settings.grouped and self._spec.mode is Mode.FIXED and self._spec.ranks > 1:
            self.deadlocks.attach()

    @abc.abstractmethod
    def _new_gradients(self, undo: contextlib.ExitStack) -> GradientCollector | AllReduce:
        """Create the object that sends the gradients. `undo` runs when the optimizer closes."""

    def _open_model(self, name: str, rank: Any, ranks: int | None, **options: Any) -> Model:
        rank, ranks = rank_from_environment(rank, ranks)
        tensors, rows = self._weights.specs(), options.pop("initial_rows", None)
        marks = {one: frozen.mark(one, tensor) for one, tensor in self._weights.local.items()}
        if "tables" in options:
            raise InvalidArgument("tables= is not an option", "put a paramserver.torch.Embedding into the module")

        def open_with(found: ModelSpec | None = None, **optimizers: Any) -> Model:
            return self.client.model(
                name,
                frozen.tensors_for(tensors, marks, found),
                ranks=ranks,
                rank=rank,
                initial=self._weights.values if rank in (0, "any") else None,
                timeout=self._timeout,
                **self._tables.creation(rows, sends=rank in (0, "any") or not tensors, found=found),
                **optimizers,
                **options,
            )

        return self.settings.open_model(self.client, open_with, self._weights)

    def join(self) -> None:
        for other in self._neighbors():
            if isinstance(other, SingleProcess):
                self.deadlocks.join(other.deadlocks)
        super().join()

    def _phase_causes(self) -> list[str]:
        """Return the known reasons why this rank may be out of phase with the others, each with its remedy."""
        return [cause] if self.tracker is not None and (cause := self.tracker.phase_cause) else []

    def close(self) -> None:
        self.gradients.close()
        if self.tracker is not None:
            self.tracker.close()
            # Ignore a failure to store the last state that `track()` captured. Without that state, a restart merely
            # repeats the last step.
            with contextlib.suppress(ParameterServerError):
                self.tracker.wait()
        self.deadlocks.close()
        self._closing.close()

    # --- a step

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        before, self.gradients.local = self.gradients.local, True
        try:
            yield
        finally:
            self.gradients.local = before

    # --- resuming

    def _new_tracker(self, objects: dict[str, Any]) -> Tracker:
        beginning = self._check_before_first_step
        groups = self.settings.param_groups
        return SharingTracker(self.shared, self.model, self._weights, groups, objects, self._timeout, beginning)

    # --- weights that were changed outside a step

    @property
    def _replaceable(self) -> bool:
        # Replacing a model with tables would lose their rows.
        return super()._replaceable and not self._tables.specs

    def _make_initial(self, parameters: list[str]) -> None:
        if self.tracker is not None:
            self.tracker.wait()
        loading.make_initial(self.client, self.model, self._weights, self._timeout)
        self._weights.changes.accept(parameters)
        self.transfer.choose_next()

    @property
    def _own_client(self) -> Client:
        return self.client

    def _start_at(self, step: int, with_state: Callable[[Checkpoint], Checkpoint]) -> None:
        loading.start_at(self.client, self.model, step, self._weights.values(), with_state, self._timeout)
        self.model.pull(out=self.transfer.out, timeout=self._timeout)
        self.transfer.copy_all()

    def _were_loaded_before(self, parameters: list[str]) -> bool:
        return loading.were_loaded_before(self.model, self._weights, parameters, self._timeout)

    def _reset_weights(self) -> None:
        self.transfer.copy_all()

    @torch.no_grad()
    def broadcast_buffers(self, module: torch.nn.Module) -> None:
        parameters = {one for one, _ in module.named_parameters(remove_duplicate=False)}
        with without_rows():
            state = module.state_dict(keep_vars=True)
        buffers = {one: value for one, value in state.items() if one not in parameters and torch.is_tensor(value)}
        if not buffers:
            return
        values = {one: buffer.detach().cpu().float() for one, buffer in buffers.items()}
        for one, value in values.items():
            if not torch.equal(value.to(buffers[one].dtype).nan_to_num(), buffers[one].cpu().nan_to_num()):
                raise InvalidArgument(
                    f"buffer {one!r}: expected values that float32 can represent, received {buffers[one].dtype}"
                )
        name = f"{self.model.name}.buffers"
        self.client._creator.declare_internal(name)
        with self.client.model(
            name,
            {one: tuple(value.shape) for one, value in values.items()},
            optimizer=sgd(1.0),
            initial={one: value.numpy() for one, value in values.items()} if self.model.rank == 0 else None,
            timeout=self._timeout,
        ) as kept:
            for one, array in kept.pull(timeout=self._timeout).items():
                buffers[one].copy_(torch.from_numpy(array))


def reusable(source: Any) -> Any:
    """Return a module unchanged, and turn an iterator of parameters or groups into a list."""
    return list(source) if isinstance(source, Iterable) and not isinstance(source, torch.nn.Module) else source
