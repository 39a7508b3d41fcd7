"""Implements DiLoCo for PyTorch, in which workers make many local steps between two exchanges of their weights.

DiLoCo suits low-bandwidth links and elastic training. This module connects a PyTorch module and its optimizer to
`DiLoCoRun` in the `local_steps` package, which implements the algorithm for all frameworks.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator, Sequence
from dataclasses import fields
from types import TracebackType
from typing import Any

import torch

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.worker.adapters.local_steps.run import CountsProcesses, DiLoCoRun
from paramserver.worker.adapters.local_steps.settings import USUAL_OUTER, DiLoCoSettings
from paramserver.worker.adapters.pytorch.common.module_tensors import ModuleTensors
from paramserver.worker.adapters.pytorch.common.process_group import (
    ProcessGroup,
    TorchGroup,
    group_of,
    is_sharded,
    local_part,
    reshard,
    wrappers_around,
)
from paramserver.worker.adapters.pytorch.common.run_facts import hyperparameters
from paramserver.worker.adapters.pytorch.diloco.replica import OUTSIDE, OUTSIDE_HINT, TorchReplica, Watch
from paramserver.worker.adapters.pytorch.embedding.modules import check_no_tables
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model

__all__ = ["DiLoCo"]

log = logging.getLogger("paramserver.diloco")


class DiLoCo:
    """Exchanges a module's parameters and buffers in rounds, while your own (inner) PyTorch optimizer trains it.

    After `sync_every` steps of the inner optimizer, each worker sends the change in its weights (its pseudo-gradient).
    The servers apply a second (outer) optimizer to the mean of these changes, and each worker continues from the
    result. Workers may join, fail and leave at any time. A DDP or FSDP2 process group counts as one worker. You can use
    this class as a context manager.

    Example:
        ```python
        inner = torch.optim.Adam(net.parameters(), lr=4e-4)
        with paramserver.torch.DiLoCo(net, inner, name="run1", sync_every=500) as diloco:
            for _ in diloco.steps(rounds=20):
                loss_of(next(batches)).backward()
                inner.step()
                inner.zero_grad()
        ```
    """

    def __init__(
        self,
        net: torch.nn.Module,
        inner: torch.optim.Optimizer,
        *,
        name: str,
        servers: str | Sequence[str] | Client | None = None,
        sync_every: int = 500,
        outer: OptimizerSpec | None = None,
        codec: str = "bf16",
        fragments: int = 1,
        delay: int = 0,
        alpha: float = 0.0,
        min_workers: int = 1,
        grace: float | None = None,
        weight: int | None = None,
        late: str = "drop",
        timeout: float | None = None,
        process_group: ProcessGroup | None = None,
        **options: Any,
    ) -> None:
        """Open or create the run, join it, and set `net` to the run's newest weights.

        A new run starts from the weights of its first worker.

        Args:
            net: The module. It may be compiled, wrapped in DistributedDataParallel, or sharded with `fully_shard`.
            inner: Any PyTorch optimizer, which Accelerate or Lightning may have wrapped. Its state is not exchanged.
            name: The name of the run.
            servers: The addresses, as for `paramserver.connect`, or a `paramserver.Client`, which `close` leaves open.
                None reads the environment that `paramserver launch` sets.
            sync_every: The number of local steps between two exchanges of a parameter.
            outer: The optimizer that the servers apply to the mean pseudo-gradient. The default is `momentum(0.7, 0.9,
                nesterov=True)`. `sgd(1.0)` averages the workers' weights, which is local SGD.
            codec: The encoding of pseudo-gradients: "bf16", "fp32", "fp16", "int8" or "topk".
            fragments: The number of parts into which the model is split. The parts are exchanged in turn, spread over
                `sync_every` steps. You cannot change this number for an existing run.
            delay: The number of local steps that the worker makes while a fragment is being exchanged.
            alpha: The fraction of the local weights that is kept after an exchange, from 0 to 1.
            min_workers: The number of workers that a round waits for. A process group counts once.
            grace: The seconds that a round waits for the remaining workers once `min_workers` are ready. By default,
                it waits for every worker that is alive, as described for [`paramserver.rounds`][].
            weight: This worker's weight in the mean. The default is its number of local steps.
            late: What happens to local steps that miss their round: "drop" discards them, and "carry" adds them to the
                next round. A warning is logged in both cases.
            timeout: The seconds allowed for opening the run. The default is the client's timeout.
            process_group: The processes that form this worker, all of which must make this call. The default is the
                group of a DDP or FSDP2 module. For any other module, the default is this process alone.
            **options: These options of `Client.model`: weights_codec, log_codec, clip_norm, reject_norm, non_finite and
                block_bytes.

        Raises:
            InvalidArgument: An option or a tensor is not supported, or the processes of the group disagree.
            FailedPrecondition: The frozen parameters differ from the run's, or a process of the group is missing.
            SpecMismatch: The run exists with different tensors or options.
            ResourceExhausted: The run already has the maximum number of workers.
            Unavailable: No server responds.
        """
        self._inner = inner = _unwrapped(inner)
        settings = DiLoCoSettings(
            name=name,
            sync_every=sync_every,
            outer=USUAL_OUTER if outer is None else outer,
            codec=codec,
            fragments=fragments,
            delay=delay,
            alpha=alpha,
            min_workers=min_workers,
            grace=grace,
            weight=weight,
            late=late,
            timeout=timeout,
            options=options,
        )
        self._tensors = tensors = ModuleTensors(net, "DiLoCo")
        check_no_tables(net, "DiLoCo")
        own = set(map(id, net.parameters()))
        if any(one.requires_grad and id(one) not in own for group in inner.param_groups for one in group["params"]):
            raise InvalidArgument(OUTSIDE, OUTSIDE_HINT)
        self._wrappers = wrappers_around(tensors.parameters.values())
        self._group = group_of(tensors.parameters, self._wrappers, process_group)
        self._has_state = {id(one) for one, state in inner.state.items() if state}
        self._checked_wrappers = process_group is not None
        with contextlib.ExitStack() as undo:
            try:
                replicated = not any(map(is_sharded, tensors.parameters.values()))
                self._run = self._open(settings, servers, replicated and process_group is None and self._group.size > 1)
            except CountsProcesses:
                log.warning(
                    "the run %r was created with one worker per DistributedDataParallel process, and continues that "
                    "way. Its processes stay equal only if min_workers is the number of all processes",
                    name,
                )
                self._group = TorchGroup(None)
                self._run = self._open(settings, servers, False)
            undo.callback(self._run.close)
            self._watch = Watch(tensors, inner, self._run.exchanged)
            undo.callback(self._watch.close)
            undo.callback(inner.register_step_pre_hook(self._before_step).remove)
            undo.callback(inner.register_step_post_hook(self._after_step).remove)
            self._closing = undo.pop_all()

    def _open(
        self, settings: DiLoCoSettings, servers: str | Sequence[str] | Client | None, may_count_processes: bool
    ) -> DiLoCoRun:
        replica = TorchReplica(self._tensors, self._group)
        shared = {one.name: getattr(settings, one.name) for one in fields(settings) if one.name != "options"}
        shared |= {**settings.options, **{f"tensor {name!r}": entry for name, entry in replica.entries.items()}}
        shared |= {f"the type of {name!r}": self._tensors[name].dtype for name in self._tensors}
        self._group.agree("DiLoCo", shared, settings.timeout)
        return DiLoCoRun(
            settings,
            servers,
            replica,
            self._group,
            before_exchange=lambda: self._watch.before_exchange(),
            after_reset=self._after_reset,
            network=self._tensors.module,
            hyperparameters=hyperparameters(self._inner.param_groups),
            may_count_processes=may_count_processes,
        )

    @property
    def models(self) -> tuple[Model, ...]:
        """The `paramserver.Model` of each fragment. In a process group, only the first process has models.

        Call `why()` on a model to find out what its exchange is waiting for.
        """
        return tuple(self._run.models)

    @property
    def round(self) -> int:
        """The number of rounds that all fragments have completed. It is the same in all processes of a group."""
        self._run.position_is_known = True
        return self._run.round

    @property
    def global_step(self) -> int:
        """The position of the run in local steps: `round * sync_every` plus the steps since the last round.

        A restarted or new worker begins at the run's position. If you compute the learning rate from this value, the
        schedule therefore continues correctly. After a late or slow exchange, the value jumps to the position of the
        other workers.
        """
        self._run.position_is_known = True
        return self._run.global_step

    def steps(self, *, rounds: int) -> Iterator[int]:
        """Yield the numbers of this worker's local steps, from 0, until the run has completed `rounds` rounds.

        If the run has already completed that many rounds, a restarted script only logs a warning.

        Raises:
            FailedPrecondition: The run is already complete, and the script is a new trial that reuses its name.
        """
        return self._run.steps(rounds)

    def reset(self) -> None:
        """Discard the local steps, the gradients and the inner optimizer's state, and continue from the run's weights.

        Call this after `NonFinite` or `NormTooLarge`. All processes of a group must call it.

        Raises:
            DeadlineExceeded: The weights did not arrive in time.
        """
        reshard(self._tensors.module)
        self._run.reset()

    def _after_reset(self) -> None:
        self._watch.accept()
        self._inner.zero_grad()
        for parameter, state in list(self._inner.state.items()):
            if id(parameter) not in self._has_state:
                del self._inner.state[parameter]
            else:
                # Zero the state instead of deleting it, because some optimizers create their state only in their
                # constructor.
                for value in filter(torch.is_tensor, state.values()):
                    local_part(value).zero_()

    def _before_step(self, *_: Any) -> None:
        if not self._checked_wrappers:
            if any(one not in self._wrappers for one in wrappers_around(self._tensors.parameters.values())):
                raise FailedPrecondition(
                    "the module was wrapped in DistributedDataParallel after DiLoCo was created",
                    "wrap it first, so that its process group becomes one worker",
                )
            self._checked_wrappers = True
        self._watch.before_step()

    @torch.no_grad()
    def _after_step(self, *_: Any) -> None:
        self._run.stepped()

    def close(self) -> None:
        """Leave the run, remove the hooks, and close the client unless it was passed to the constructor.

        Local steps since the last exchange stay in this worker's parameters, but never reach the other workers.

        Raises:
            FailedPrecondition: The call is made in a callback of the client.
        """
        self._closing.close()

    def __enter__(self) -> DiLoCo:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if kind is None:
                reshard(self._tensors.module)
                self._run.drain()
        finally:
            self.close()


def _unwrapped(inner: Any) -> torch.optim.Optimizer:
    """Return the optimizer inside any Accelerate or Lightning wrappers, which store it as `optimizer`."""
    while isinstance(getattr(inner, "optimizer", None), torch.optim.Optimizer):
        inner = inner.optimizer
    if not isinstance(inner, torch.optim.Optimizer):
        raise InvalidArgument(f"inner {type(inner).__name__}", "expected an optimizer of torch.optim")
    return inner
