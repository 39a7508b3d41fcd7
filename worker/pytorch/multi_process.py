"""A rank that is a process group: DDP or FSDP2 averages within the group, and the servers across groups.

The first process holds the group's rank, and trains a `Mirror` of the module as a `SingleProcess`. All processes make
the same calls.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from paramserver.wire.optimizers import OptimizerSpec
from paramserver.worker.environment import RANK, RANKS, rank_from_environment
from paramserver.worker.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.pytorch.final_gradients import FinalGradients
from paramserver.worker.pytorch.gradients import Scaling
from paramserver.worker.pytorch.group_model import GroupModel, GroupTracker
from paramserver.worker.pytorch.hyperparameters import to_torch
from paramserver.worker.pytorch.mirror import Mirror, module_of, settings_of
from paramserver.worker.pytorch.module_tensors import ModuleTensors
from paramserver.worker.pytorch.participant import Participant
from paramserver.worker.pytorch.process_group import (
    ProcessGroup,
    TorchGroup,
    group_of,
    is_sharded,
)
from paramserver.worker.pytorch.settings import Settings
from paramserver.worker.pytorch.single_process import SingleProcess
from paramserver.worker.spec import Asynchronous


class MultiProcess(Participant):
    gradients: FinalGradients

    def __init__(
        self,
        owner: torch.optim.Optimizer,
        optimizer: torch.optim.Optimizer | OptimizerSpec,
        named_parameters: Any,
        *,
        process_group: ProcessGroup | None,
        rank: Any,
        ranks: int | None,
        overlap: bool,
        servers: Any,
        **options: Any,
    ) -> None:
        """`owner` is the optimizer that the script calls. `DistributedOptimizer` documents the other arguments."""
        super().__init__()
        if options.get("local_update"):
            cause = "local_update=True is not supported with DDP, FSDP2 or a process group"
            raise InvalidArgument(cause, "leave it out; a group sends its gradient only after the backward pass")
        module = named_parameters if isinstance(named_parameters, torch.nn.Module) else _from_pairs(named_parameters)
        tensors = ModuleTensors(module, "training with DDP, FSDP2 or a process group")
        if isinstance(optimizer, OptimizerSpec):
            optimizer = to_torch(optimizer, list(tensors.parameters.values()))
        self.settings = Settings(owner, optimizer, None)
        self._wrappers = [one for one in module.modules() if isinstance(one, DistributedDataParallel)]
        self._group = group = group_of(tensors.parameters, self._wrappers, process_group)
        self._averages = not self._wrappers and not any(map(is_sharded, tensors.parameters.values()))
        """Nothing is known to average the gradients within the group."""
        self._timeout = options.get("timeout")
        shapes = {f"tensor {name!r}": (tuple(tensors[name].shape), tensors[name].dtype) for name in tensors}
        settings = {**options, "rank": rank, "ranks": ranks, "overlap": overlap, "optimizer": type(optimizer), **shapes}
        group.agree("DistributedOptimizer", settings, self._timeout)
        rank, ranks = _rank_of(group, rank, ranks)
        self._mirror = Mirror(tensors, group, optimizer.param_groups)
        self._in_flight = False
        self._inner: Any = None
        """The `SingleProcess` that trains the mirror, in the first process."""

        def open_inner() -> None:
            copy = type(optimizer)(self._mirror.groups_like(optimizer.param_groups))
            self._inner = SingleProcess(
                copy, copy, self._mirror.module, servers=servers, rank=rank, ranks=ranks, overlap=False, **options
            )
            undo.callback(self._inner.close)

        with contextlib.ExitStack() as undo:
            group.decide(open_inner)
            self._shared = GroupModel(group, self._inner and self._inner.model, self.begin_step)
            self.model = self._shared  # type: ignore[assignment]
            self._mirror.give_weights()
            # A single group has the complete mean, so it may change it. So has each group in asynchronous training.
            watch = overlap and self._shared.ranks > 1 and not isinstance(options.get("mode"), Asynchronous)
            self.gradients = FinalGradients(self._mirror.parameters, watch=watch)
            undo.callback(self.gradients.close)
            self._closing = undo.pop_all()

    @property
    def processes(self) -> int:
        return self._shared.ranks * self._group.size

    @property
    def waiting(self) -> bool:
        return self._in_flight

    def step(self, scaling: Scaling | None, timeout: float | None) -> bool:
        if not self._in_flight:
            scaling = self._prepare(scaling)
        try:
            self._shared.run(lambda: self._inner.step(scaling, timeout))
        except Exception as error:
            self._in_flight = not isinstance(error, RuntimeError) and self._group.decide(lambda: self._inner.waiting)
            raise
        self._mirror.give_weights(self._group.decide(lambda: list(self._inner.transfer.untouched)))
        self.gradients.discard()
        self._in_flight, self.started = False, True
        return True

    def _prepare(self, scaling: Scaling | None) -> Scaling | None:
        """Check the step in every process, and copy it to the mirror. Returns the scaling of the whole group."""

        def own() -> list[Any]:
            overflow = scaling is not None and scaling.overflow
            if not overflow:
                self.gradients.check_unchanged(unscaled=scaling is not None and scaling.scale is None)
            return [overflow, [str(one) for one in self.settings.current()]]

        found = self._group.collect(own)
        for index, (_, groups) in enumerate(found):
            if groups != found[0][1]:
                raise FailedPrecondition(
                    f"process {index} of the group has the hyperparameters {groups}, and process 0 has {found[0][1]}",
                    "step the scheduler in every process",
                )
        self._mirror.take_changes()
        if self.tracker is not None:
            self.tracker.before_step()
        if self._averages and self._group.size > 1:
            for parameter in self._mirror.parameters.values():
                self._group.average(parameter.grad)
        self._mirror.take_gradients()
        if (inner := self._inner) is not None:
            for theirs, ours in zip(inner.settings.param_groups, self.settings.param_groups, strict=True):
                theirs.update(settings_of(ours))
            inner.gradients.scale_lost = False
        return None if scaling is None else Scaling(scaling.scale, any(overflow for overflow, _ in found))

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Enter `no_sync()` of the DDP wrapper. Nothing is sent to the servers before `step()` in any case."""
        with contextlib.ExitStack() as stack:
            for wrapper in self._wrappers:
                stack.enter_context(wrapper.no_sync())
            yield

    # --- resuming

    def _new_tracker(self, objects: dict[str, Any]) -> GroupTracker:
        arguments = self._mirror, self.settings.param_groups, objects, self._timeout, self._check_before_first_step
        if self._inner is not None:
            self._inner.restored = True
        return GroupTracker(self._group, self._shared, *arguments)

    def rewind(self) -> None:
        self._shared.run(lambda: self._inner.rewind())
        self._mirror.give_weights()

    def take_loaded_weights(self) -> None:
        self._mirror.take_changes()
        self._shared.run(lambda: self._inner.take_loaded_weights())
        self._mirror.give_weights()

    def accept_checkpoint(self, step: int) -> None:
        self._group.decide(lambda: self._inner.accept_checkpoint(step))

    def broadcast_parameters(self) -> None:
        self._shared.run(lambda: self._inner.broadcast_parameters())
        self._mirror.give_weights()

    def broadcast_buffers(self, module: torch.nn.Module) -> None:
        """Raises FailedPrecondition, because every step already synchronizes the buffers of a group."""
        raise FailedPrecondition(
            "broadcast_buffers() is not available for a process group",
            "pass the module to the optimizer, which then synchronizes its buffers in every step",
        )

    def close(self) -> None:
        if self.tracker is not None:
            self.tracker.close()
        self._closing.close()


def _from_pairs(pairs: Any) -> torch.nn.Module:
    try:
        return module_of((name.removeprefix("module."), tensor) for name, tensor in pairs)
    except (TypeError, ValueError, AttributeError):
        raise InvalidArgument("named_parameters", "expected the module, or net.named_parameters()") from None


def _rank_of(group: TorchGroup, rank: Any, ranks: int | None) -> tuple[Any, int]:
    """The group's rank and the number of groups. RANK and WORLD_SIZE count processes, so they do not apply as such."""
    own = group.collect(lambda: os.environ.get(RANK[0], ""))
    if own[0] and len(set(own)) == 1:  # a launcher has started the whole group as one worker
        names = (RANK[0], RANKS[0])
        return rank_from_environment(rank, ranks, {name: os.environ.get(name, "") for name in names})
    world, first = dist.get_world_size(), group.ranks[0]
    if rank is None and (world % group.size or group.ranks != list(range(first, first + group.size))):
        raise InvalidArgument(
            f"the rank of the group of processes {group.ranks} is not evident",
            "pass rank= and ranks=, which count groups",
        )
    return first // group.size if rank is None else rank, world // group.size if ranks is None else ranks
