"""`DistributedOptimizer` for a process group: DDP or FSDP2 averages within the group, and the servers across groups.

The first process holds the group's rank, and trains a `Mirror` of the module with an ordinary `DistributedOptimizer`.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from paramserver.wire.optimizers import OptimizerSpec
from paramserver.worker.environment import RANK, RANKS, rank_from_environment
from paramserver.worker.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.pytorch.final_gradients import FinalGradients
from paramserver.worker.pytorch.group_model import GroupModel, GroupTracker
from paramserver.worker.pytorch.hyperparameters import Hyperparameters, to_torch
from paramserver.worker.pytorch.mirror import Mirror, module_of, settings_of
from paramserver.worker.pytorch.module_tensors import ModuleTensors
from paramserver.worker.pytorch.process_group import ProcessGroup, TorchGroup, group_of, is_sharded
from paramserver.worker.spec import Asynchronous
from paramserver.worker.torch import DistributedOptimizer


class GroupOptimizer(DistributedOptimizer):
    """What `DistributedOptimizer(...)` returns for a process group. All processes make the same calls."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer | OptimizerSpec,
        named_parameters: Any,
        *,
        process_group: ProcessGroup | None = None,
        rank: Any = None,
        ranks: int | None = None,
        overlap: bool = True,
        servers: Any = None,
        **options: Any,
    ) -> None:
        module = named_parameters if isinstance(named_parameters, torch.nn.Module) else _from_pairs(named_parameters)
        tensors = ModuleTensors(module, "training with DDP, FSDP2 or a process group")
        if isinstance(optimizer, OptimizerSpec):
            optimizer = to_torch(optimizer, list(tensors.parameters.values()))
        self._stock, self._hyperparameters = optimizer, Hyperparameters(optimizer)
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
        self._tracker = None
        self._started = self._checked = self._in_flight = False
        self._inner: Any = None

        def open_inner() -> None:
            copy = type(optimizer)(self._mirror.groups_like(optimizer.param_groups))
            self._inner = DistributedOptimizer(
                copy, self._mirror.module, servers=servers, rank=rank, ranks=ranks, overlap=False, **options
            )
            undo.callback(self._inner.close)

        with contextlib.ExitStack() as undo:
            group.decide(open_inner)
            self._shared = GroupModel(group, self._inner and self._inner.model, self.begin_step)
            self.model = self._shared  # type: ignore[assignment]
            torch.optim.Optimizer.__init__(self, optimizer.param_groups, optimizer.defaults)
            self.param_groups = optimizer.param_groups
            self._mirror.give_weights()
            # A single group has the complete mean, so it may change it. So has each group in asynchronous training.
            watch = overlap and self._shared.ranks > 1 and not isinstance(options.get("mode"), Asynchronous)
            self._final = FinalGradients(self._mirror.parameters, watch=watch, accumulated=self._accumulated)
            undo.callback(self._final.close)
            self._closing = undo.pop_all()

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None, *, timeout: float | None = None) -> Any:
        """As `DistributedOptimizer.step`."""
        loss, scaled = None, hasattr(self, "found_inf")
        try:
            if not self._in_flight:
                if closure is not None:
                    with torch.enable_grad():
                        loss = closure()
                self._prepare(scaled)
            try:
                self._shared.run(lambda: self._inner.step(timeout=timeout))
            except Exception as error:
                self._in_flight = not isinstance(error, RuntimeError) and self._group.decide(self._inner_waits)
                raise
        except BaseException:
            for attribute in ("grad_scale", "found_inf"):  # a GradScaler removes these only after a step that returns
                self.__dict__.pop(attribute, None)
            raise
        self._mirror.give_weights()
        self._final.discard()
        self._in_flight, self._started = False, True
        self._finish_step(self._shared.skipped)
        return loss

    def _inner_waits(self) -> bool:
        return bool(self._inner._gradients.waiting)

    def _prepare(self, scaled: bool) -> None:
        """Check the step in every process, and copy it to the mirror."""
        scale = getattr(self, "grad_scale", None)

        def own() -> list[Any]:
            assert self._hyperparameters is not None
            overflow = bool(getattr(self, "found_inf", False))
            if not overflow:
                self._final.check_unchanged(unscaled=scaled and scale is None)
            return [overflow, [str(one) for one in self._hyperparameters.read(self.param_groups)]]

        found = self._group.collect(own)
        for index, (_, groups) in enumerate(found):
            if groups != found[0][1]:
                raise FailedPrecondition(
                    f"process {index} of the group has the hyperparameters {groups}, and process 0 has {found[0][1]}",
                    "step the scheduler in every process",
                )
        self._mirror.take_changes()
        if self._tracker is not None:
            self._tracker.before_step()
        if self._averages and self._group.size > 1:
            for parameter in self._mirror.parameters.values():
                self._group.average(parameter.grad)
        self._mirror.take_gradients()
        if (inner := self._inner) is not None:
            for theirs, ours in zip(inner.param_groups, self.param_groups, strict=True):
                theirs.update(settings_of(ours))
            inner._scale_lost = False
            for attribute in ("grad_scale", "found_inf"):
                vars(inner).pop(attribute, None)
            if scaled:
                inner.grad_scale, inner.found_inf = scale, any(overflow for overflow, _ in found)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """As in PyTorch."""
        torch.optim.Optimizer.zero_grad(self, set_to_none)
        self._final.discard()

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Enter `no_sync()` of the DDP wrapper. Nothing is sent to the servers before `step()` in any case."""
        with contextlib.ExitStack() as stack:
            for wrapper in self._wrappers:
                stack.enter_context(wrapper.no_sync())
            yield

    def _accumulated(self) -> None:
        if self._tracker is not None:
            self._tracker.computing()

    # --- resuming

    def _new_tracker(self, objects: dict[str, Any]) -> GroupTracker:
        arguments = self._mirror, self.param_groups, objects, self._timeout, self._check_before_first_step
        if self._inner is not None:
            self._inner._restored = True
        return GroupTracker(self._group, self._shared, *arguments)

    def _rewind(self) -> None:
        self._shared.run(lambda: self._inner._rewind())
        self._mirror.give_weights()

    def _check_before_first_step(self) -> None:
        if not self._started and not self._checked:
            self._mirror.take_changes()
            self._shared.run(lambda: self._inner._check_weights(may_restore=True))
            self._mirror.give_weights()
            self._checked = True

    def _check_checkpoint_step(self, step: int) -> None:
        def check() -> None:
            self._inner._check_checkpoint_step(step)
            self._inner._restored = True

        self._group.decide(check)

    def broadcast_parameters(self) -> None:
        """As `DistributedOptimizer.broadcast_parameters`."""
        self._shared.run(lambda: self._inner.broadcast_parameters())
        self._mirror.give_weights()

    def broadcast_buffers(self, module: torch.nn.Module) -> None:
        """Raises FailedPrecondition, because every step already synchronizes the buffers of a group."""
        raise FailedPrecondition(
            "broadcast_buffers() is not available for a process group",
            "pass the module to the optimizer, which then synchronizes its buffers in every step",
        )

    def close(self) -> None:
        """As `DistributedOptimizer.close`."""
        if self._tracker is not None:
            self._tracker.close()
        self._closing.close()


DistributedOptimizer._group_class = GroupOptimizer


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
