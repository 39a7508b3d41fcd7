"""For PyTorch: `DistributedOptimizer` replaces DistributedDataParallel and the step of a `torch.optim` optimizer.

    optimizer = paramserver.torch.DistributedOptimizer(torch.optim.AdamW(net.parameters()), net, name="mine")

This module orders the work of a step; its parts are in `pytorch/`. Nothing of a step is applied before `step()` has
checked that gradients and parameters are as PyTorch's own optimizer would find them.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, ClassVar, Literal

import torch

from paramserver.wire.frames import PushKind
from paramserver.wire.layout import Flat
from paramserver.wire.listing import listed
from paramserver.wire.optimizers import OptimizerSpec, sgd
from paramserver.wire.spec import ModelSpec
from paramserver.wire.tables.keys import Distinct
from paramserver.worker.client import Client
from paramserver.worker.environment import rank_from_environment
from paramserver.worker.errors import FailedPrecondition, Gone, InvalidArgument, ParameterServerError, SpecMismatch
from paramserver.worker.futures import Future
from paramserver.worker.model import Model
from paramserver.worker.push.handover import Handover
from paramserver.worker.pytorch import loading
from paramserver.worker.pytorch.connection import Connection, once_free
from paramserver.worker.pytorch.gradients import Gradients
from paramserver.worker.pytorch.hyperparameters import Hyperparameters, check_no_state, to_torch
from paramserver.worker.pytorch.process_group import ProcessGroup, is_distributed, wrappers_around
from paramserver.worker.pytorch.rates import Rate
from paramserver.worker.pytorch.tables import ModuleTables
from paramserver.worker.pytorch.tracking import Tracker
from paramserver.worker.pytorch.weights import Weights, named_groups
from paramserver.worker.spec import Asynchronous
from paramserver.worker.tensors import StagedWeights, Tensors
from paramserver.worker.transport.retry import TIMEOUT_S

__all__ = ["DistributedOptimizer"]

log = logging.getLogger("paramserver")

UNUSED = ("error", "zeros", "skip")
RESTART_TIMEOUT_S = 600.0
"""The default timeout with an optimizer of `torch.optim`. A step must outlast the restart of another worker."""

_open: weakref.WeakSet[DistributedOptimizer] = weakref.WeakSet()


class DistributedOptimizer(torch.optim.Optimizer):
    """A fault-tolerant replacement for DistributedDataParallel (DDP) and the optimizer that is used with it.

    The servers average the gradients of all ranks, clip the mean as `clip_grad_norm_` does under DDP if `max_grad_norm`
    is set, and run the optimizer. `track` makes a restarted worker resume the whole script. It also trains the
    module's `Embedding` and `EmbeddingBag` tables. This is a context manager.

    Attributes:
        model: the `paramserver.Model` on the servers. `model.step` is the next step to compute, also after a restart.
    """

    _step_supports_amp_scaling = True
    """A GradScaler then calls `step` even after an overflow, so that this rank can skip the step for all ranks."""

    _group_class: ClassVar[type[DistributedOptimizer]]
    """The subclass for process groups, which `torch_group.py` sets."""

    def __new__(cls, *given: Any, **options: Any) -> DistributedOptimizer:
        module = given[1] if len(given) > 1 else options.get("named_parameters")
        grouped = options.get("process_group") is not None or is_distributed(module)
        return super().__new__(cls._group_class if grouped and cls is DistributedOptimizer else cls)

    def __init__(
        self,
        optimizer: torch.optim.Optimizer | OptimizerSpec,
        named_parameters: torch.nn.Module | Iterable[tuple[str, torch.nn.Parameter]] | Iterable[dict[str, Any]],
        *,
        name: str,
        servers: str | Sequence[str] | Client | None = None,
        rank: int | Literal["any"] | None = None,
        ranks: int | None = None,
        overlap: bool = True,
        unused: str | None = None,
        timeout: float | None = None,
        max_grad_norm: float | None = None,
        process_group: ProcessGroup | None = None,
        **options: Any,
    ) -> None:
        """Open or create the model, take a rank, and set the module to the model's weights: at first those of rank 0.

        Args:
            optimizer: SGD, Adam, AdamW, Adagrad or RMSprop of `torch.optim`, with any parameter groups; or one of
                paramserver's, such as `paramserver.adam(1e-3)`.
            named_parameters: the module. With `net.named_parameters()` in its place, buffers
                are not stored. Parameters may be float32, bfloat16 or float16, on any device.
            name: the model's name on the servers.
            servers: as for `paramserver.connect`, or a `paramserver.Client`, which stays open when this is closed.
                None reads the environment that `paramserver launch` sets.
            rank: the rank of this process; "any" takes a free one in elastic training and ASP. None reads the
                environment.
            ranks: the number of ranks. None reads the environment, and is 1 without one.
            overlap: send gradients during `backward()` when that is safe, and reject changes to them before `step()`.
                False allows changes, which apply to this rank's gradient before the mean is taken, unlike under DDP.
                With `mode=paramserver.asp()` or `ssp()` it has no effect, and changes are allowed.
            unused: what a parameter without a gradient does. "skip" leaves it unchanged as PyTorch does, and is the
                default for a model with parameter groups. "error" is the default otherwise. "zeros" uses zeros.
            timeout: seconds, for every call. None uses that of a client that is passed; otherwise it is 600 for a
                model with parameter groups, and 30 for another.
            max_grad_norm: clip the mean gradient to this global norm. `grad_norm` then reports the norm.
            process_group: the processes that together are one rank, all of which make the same calls. `rank` and
                `ranks` then count groups. None uses the group of a DDP or FSDP2 module, and otherwise one process.
            **options: those of `Client.model`: mode, codec, weights_codec, log_codec, reduction, non_finite,
                block_bytes, initial_rows, reject_norm, and clip_norm, which clips each rank's own gradient.

        Raises:
            InvalidArgument: the optimizer, an option or a tensor is not supported. The error names it.
            SpecMismatch: the model exists with other tensors, groups or ranks.
            RankTaken: another running worker holds the rank.
            Unavailable: no server responds.
            DeadlineExceeded: the model did not get its initial weights in time.
        """
        source: Any = named_parameters if isinstance(named_parameters, torch.nn.Module) else _listed(named_parameters)
        self._asynchronous = isinstance(options.get("mode"), Asynchronous)
        needs_groups = max_grad_norm is not None or self._asynchronous or not _is_pairs(source)
        if isinstance(optimizer, OptimizerSpec) and needs_groups:
            groups, source = named_groups(source)
            optimizer = to_torch(optimizer, groups)
        self._stock = None if isinstance(optimizer, OptimizerSpec) else optimizer
        self._hyperparameters = None if self._stock is None else Hyperparameters(self._stock)
        self._unused = unused or ("error" if self._stock is None else "skip")
        if self._unused not in (allowed := UNUSED[:2] if self._stock is None else UNUSED):
            raise InvalidArgument(f"unused {unused!r}", f"expected one of {', '.join(map(repr, allowed))}")
        self._timeout = timeout
        self._tracker: Tracker | None = None
        self._sent_with: list[OptimizerSpec] | float | None = None
        """The hyperparameters or the rate with which the step is being sent early."""
        self._started = self._replaying = self._checked = self._restored = self._warned = False
        self._scale_lost = False
        """A GradScaler's step failed, so the gradients may or may not be unscaled."""
        with contextlib.ExitStack() as undo:
            self._tables = ModuleTables(source, optimizer, self._hyperparameters)
            placeholders = list(self._tables.parameters.values())
            self._weights = Weights(source, None if self._stock is None else self._stock.param_groups, placeholders)
            undo.callback(self._weights.close)
            self._connection = Connection(servers, timeout, TIMEOUT_S if self._stock is None else RESTART_TIMEOUT_S)
            undo.callback(self._connection.close)
            self._client = self._connection.client
            self.model = self._open_model(optimizer, name, rank, ranks, max_grad_norm, options)
            undo.callback(self.model.close)
            # Weights are received directly into this. Only `_copy_in` reads it, when it is complete.
            self._received = StagedWeights(self.model._engine.layout, self.model.pull(timeout=timeout).flat)
            self._views = {one: torch.from_numpy(array) for one, array in self._received.items()}
            self._opened_at = self.model.step
            if self._stock is None:
                self._rate = Rate(self._client, self.model, timeout)
                super().__init__([*self._weights.parameters.values(), *placeholders], self._rate.defaults())
            else:
                # The groups are shared, so a scheduler may be attached to either optimizer.
                super().__init__(self._stock.param_groups, self._stock.defaults)
                self.param_groups = self._stock.param_groups
            self._copy_in()
            self._piecewise = self.model._preparer.piecewise
            self._gradients = Gradients(
                self._weights.parameters,
                watch=overlap and not self._asynchronous and (self._piecewise or self._stock is not None),
                accumulated=self._accumulated,
                begin=self._begin_early,
                tables=self._tables.parameters,
            )
            undo.enter_context(self._tables.attach(self._read_rows, self._gradients.note))
            self._closing = undo.pop_all()
        self.model._between_steps = self.begin_step
        self._thread = threading.get_ident()
        _open.add(self)

    def _open_model(
        self,
        optimizer: Any,
        name: str,
        rank: Any,
        ranks: int | None,
        max_grad_norm: float | None,
        options: dict[str, Any],
    ) -> Model:
        rank, ranks = rank_from_environment(rank, ranks)
        tensors, rows = self._weights.specs(), options.pop("initial_rows", None)
        if "tables" in options:
            raise InvalidArgument("tables= is not an option", "put a paramserver.torch.Embedding into the module")

        def open_with(found: ModelSpec | None = None, **optimizers: Any) -> Model:
            return self._client.model(
                name,
                tensors,
                ranks=ranks,
                rank=rank,
                initial=self._weights.values if rank in (0, "any") else None,
                timeout=self._timeout,
                max_grad_norm=max_grad_norm,
                **self._tables.creation(rows, sends=rank in (0, "any") or not tensors, found=found),
                **optimizers,
                **options,
            )

        if self._hyperparameters is None:
            frozen = [one for one, parameter in self._weights.parameters.items() if not parameter.requires_grad]
            return open_with(optimizer=optimizer, frozen=frozen)
        groups = self._hyperparameters.read(optimizer.param_groups)
        try:
            return once_free(lambda: open_with(optimizer=groups[0], param_groups=groups))
        except SpecMismatch as mismatch:
            found = mismatch.found
            if found is None or len(found.param_groups) != len(groups) or found.optimizer.kind != groups[0].kind:
                raise
        # Every step carries its hyperparameters, so those that the model was created with do not matter.
        return once_free(lambda: open_with(found, optimizer=found.optimizer, param_groups=found.param_groups))

    # --- what training loops call

    @property
    def grad_norm(self) -> float | None:
        """The norm of the last step's mean gradient before clipping, which `clip_grad_norm_` returns under DDP. It is
        NaN if the step was skipped, and None without `max_grad_norm` or before the first step."""
        return self.model.grad_norm

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None, *, timeout: float | None = None) -> Any:
        """Submit the gradients, wait until the step of all ranks is applied, and update the parameters in place.

        Args:
            closure: computes the loss and the gradients, as in PyTorch.
            timeout: seconds; None uses the optimizer's. After DeadlineExceeded, `step()` again continues the step.

        Returns:
            What `closure` returned.

        Raises:
            FailedPrecondition: a gradient or a parameter was changed, or the ranks disagree. Nothing was applied.
            InvalidArgument: a hyperparameter or a gradient is not valid, or the tracked state cannot be stored.
            NonFinite: a gradient has NaN or infinity, and neither a GradScaler nor `non_finite=` skips the step.
            NormTooLarge: the gradient exceeds `reject_norm`.
            DeadlineExceeded: the step is not complete yet. The error says what it waits for.
        """
        try:
            return self._step(closure, self._timeout if timeout is None else timeout)
        except BaseException:
            self._scale_lost |= getattr(self, "grad_scale", None) is not None and not self._gradients.waiting
            for attribute in ("grad_scale", "found_inf"):  # a GradScaler removes these only after a step that returns
                self.__dict__.pop(attribute, None)
            raise

    def _step(self, closure: Callable[[], Any] | None, timeout: float | None) -> Any:
        gradients, loss = self._gradients, None
        if gradients.waiting:
            future = self.model.resume(timeout=timeout)
        else:
            if closure is not None:
                with torch.enable_grad():
                    loss = closure()
            try:
                submitted = self._submit(timeout)
            except BaseException:
                gradients.discard()
                raise
            if submitted is None:
                gradients.discard()
                gradients.may_stream = False
                return loss
            future, gradients.waiting = submitted, True
        future.result()
        self._copy_in()  # before the step counts as done: if this fails, or Ctrl-C ends it, step() does it again
        gradients.done()
        self._after_step()
        return loss

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients as in PyTorch, including any that this step has already sent. Raises nothing."""
        super().zero_grad(set_to_none)
        self._gradients.discard()

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients without sending them, like `no_sync()` of DDP. It is optional, but lets the last
        backward pass of a step overlap with the transfer. Raises nothing."""
        before, self._gradients.local = self._gradients.local, True
        try:
            yield
        finally:
            self._gradients.local = before

    # --- resuming

    def track(self, **objects: Any) -> None:
        """Store this rank's state with every step, and restore it now if the run is being resumed.

        Call this once, after creating the objects and before the loop. The state consists of the objects, the
        hyperparameters, the global random number generators and the buffers; it is limited to 1 MiB per step. After a
        restart `model.step` may move back by one: that step is computed again, but it is not applied twice.

        Args:
            **objects: anything with `state_dict` and `load_state_dict`, such as a scheduler, a GradScaler or a
                `StatefulDataLoader`, or a random number generator. None is ignored. All ranks must use the same names.

        Raises:
            InvalidArgument: an object has no state, or its state is too large or not plain data.
            FailedPrecondition: the call is late or repeated, the names differ from the stored ones, or a server is
                too old.
        """
        if self._tracker is not None or self._started:
            raise FailedPrecondition("track() was called twice, or after a step", "call it once, before the loop")
        self._check_before_first_step()
        model = self.model
        given = {name: one for name, one in objects.items() if one is not None}
        tracker = self._new_tracker(given)
        try:
            step, state = tracker.find() or (model.step, None)
            if step < model.step:
                self._rewind()
            tracker.start(state)
        except BaseException:
            tracker.close()
            raise
        self._tracker, self._checked = tracker, False
        tracker.announce()

    def _new_tracker(self, objects: dict[str, Any]) -> Tracker:
        beginning = self._check_before_first_step
        return Tracker(self.model, self._weights, self.param_groups, objects, self._timeout, beginning)

    def epochs(self, count: int) -> Iterator[int]:
        """Yield the epochs up to `count`, starting with the one in which a resumed run stopped. Use it in place of
        `range(count)`. Raises FailedPrecondition unless a data loader is tracked."""
        if self._tracker is None:
            raise FailedPrecondition("epochs() cannot resume without track()", "call track(loader=...) first")
        return self._tracker.epochs(count)

    def enumerate(self, loader: Any) -> Iterator[tuple[int, Any]]:
        """Yield (index, batch) like `enumerate(loader)`, but continue the index in a resumed epoch. Raises
        FailedPrecondition unless the loader is tracked."""
        if self._tracker is None:
            raise FailedPrecondition("enumerate() cannot resume without track()", "call track(loader=...) first")
        return self._tracker.enumerate(loader)

    def begin_step(self) -> None:
        """Mark the point at which a restart resumes, before the step's first batch is fetched. `model.steps` and a
        tracked `StatefulDataLoader` do this automatically; other loops may call it. Raises what `track` raises."""
        if self._tracker is None:
            self._check_before_first_step()
        else:
            self._tracker.begin()

    def _rewind(self) -> None:
        """Go back one step, which all blocks have had, so that the code after its `step()` runs again."""
        model = self.model
        try:
            if not self._asynchronous:  # otherwise the blocks share no earlier version, and the newest weights serve
                model.pull(version=model.step - 1, out=self._received, timeout=self._timeout)
        except Gone:
            message = "step %d is repeated to restore the tracked state; its loss differs because its weights are gone"
            log.warning(message, model.step - 1)
        self._copy_in()
        model._engine.step -= 1
        self._replaying = True

    def state_dict(self) -> dict[str, Any]:
        """The hyperparameters and the step. Moments stay on the servers; `model.save` includes them. Raises nothing."""
        return super().state_dict() | ({} if self._stock is None else {"step": self.model.step})

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the hyperparameters.

        Raises:
            FailedPrecondition: the state dict is of another step than the servers' model.
            InvalidArgument: it contains the moments of a PyTorch optimizer.
        """
        check_no_state(state_dict.get("state", {}).values())
        self._check_checkpoint_step(state_dict.get("step", self.model.step))
        groups = self.param_groups
        super().load_state_dict(state_dict)
        for group, loaded in zip(groups, self.param_groups, strict=True):
            group.update(loaded)
        self.param_groups, self._restored = groups, True

    def _check_checkpoint_step(self, step: int) -> None:
        if step not in (self.model.step, self.model.step + self._replaying):
            raise FailedPrecondition(
                f"the checkpoint of step {step} is {'older' if step < self.model.step else 'newer'} than model "
                f"{self.model.name!r}, which is at step {self.model.step} on the servers",
                "resume from the servers with track(), or restore them from a file with `paramserver model load`",
            )

    def broadcast_parameters(self) -> None:
        """Set the module to the model's current weights, which undoes any other change to them. The constructor does
        this too. Raises FailedPrecondition while a step is in flight, and DeadlineExceeded."""
        if self._gradients.waiting:
            raise FailedPrecondition(f"step {self.model.step} is in flight", "step() first")
        self._withdraw(self._timeout)
        if not self._replaying:
            self.model.pull(out=self._received, timeout=self._timeout)
        self._copy_in()

    @torch.no_grad()
    def broadcast_buffers(self, module: torch.nn.Module) -> None:
        """Copy rank 0's persistent buffers to all ranks. Every rank must call this. The values are those that rank 0's
        module had at its first call in the model's life; the model NAME.buffers keeps them. Afterwards each rank
        changes its own buffers. Raises InvalidArgument for a buffer that float32 cannot represent exactly,
        SpecMismatch, DeadlineExceeded."""
        parameters = {one for one, _ in module.named_parameters(remove_duplicate=False)}
        state = module.state_dict(keep_vars=True)
        buffers = {one: value for one, value in state.items() if one not in parameters and torch.is_tensor(value)}
        if not buffers:
            return
        values = {one: buffer.detach().cpu().float() for one, buffer in buffers.items()}
        for one, value in values.items():
            if not torch.equal(value.to(buffers[one].dtype).nan_to_num(), buffers[one].cpu().nan_to_num()):
                raise InvalidArgument(
                    f"buffer {one!r}: expected values that float32 holds, received {buffers[one].dtype}"
                )
        with self._client.model(
            f"{self.model.name}.buffers",
            {one: tuple(value.shape) for one, value in values.items()},
            optimizer=sgd(1.0),
            initial={one: value.numpy() for one, value in values.items()} if self.model.rank == 0 else None,
            timeout=self._timeout,
        ) as kept:
            for one, array in kept.pull(timeout=self._timeout).items():
                buffers[one].copy_(torch.from_numpy(array))

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Raises FailedPrecondition: the parameter groups are fixed when the model is created."""
        if hasattr(self, "_closing"):
            raise FailedPrecondition(
                "a second parameter group cannot be added" if self._stock is None else "no group can be added later",
                "create an optimizer of torch.optim with all groups first; a frozen parameter may be unfrozen later",
            )
        super().add_param_group(param_group)

    def __getstate__(self) -> dict[str, Any]:
        """Called by pickle and copy. Raises TypeError, because a rank cannot be held twice."""
        raise TypeError(
            "a DistributedOptimizer holds a rank and a connection, and can't be copied or pickled: "
            "keep its state_dict(), or the whole model with optimizer.model.save(path)"
        )

    def close(self) -> None:
        """Remove the hooks, free the rank, and close the client unless it was passed to the constructor. Raises
        FailedPrecondition in a callback of the client."""
        _open.discard(self)
        self._gradients.close()
        if self._tracker is not None:
            self._tracker.close()
            with contextlib.suppress(ParameterServerError):  # without this record a restart repeats the last step
                self._tracker.wait()
        self._closing.close()

    def __enter__(self) -> DistributedOptimizer:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    # --- during the forward and backward pass

    def _read_rows(self, table: str, keys: Distinct) -> Flat:
        rows: Flat
        try:
            rows = self.model.tables[table].lookup(keys, timeout=self._timeout)
        except Gone:
            if not self._replaying:
                raise
            # The result of a repeated step is discarded, and `_rewind` has warned about its loss.
            rows = self.model.tables[table].lookup(keys, min_version=self.model.step, timeout=self._timeout)
        return rows

    def _accumulated(self) -> None:
        self._scale_lost = False
        if self._tracker is not None:
            self._tracker.computing()

    def _begin_early(self) -> Handover | None:
        model = self.model
        if not (self._piecewise and model._engine.can_hold):
            return None
        self._sent_with = self._settings()
        hyperparameters, rates = self._hyperparameters_now(), self._tables.rates(self.param_groups)
        return model._calls.result(model._start_begin(None, self._received, hyperparameters, rates, hold=True))

    def _withdraw(self, timeout: float | None) -> None:
        """Take back what was sent early. That makes every rank send the step again, so it must stay rare."""
        if self._gradients.open is not None:
            self.model._withdraw(timeout)
            self._gradients.open, self._gradients.may_stream, self._gradients.irregular = None, False, True

    def _settings(self) -> list[OptimizerSpec] | float:
        return self._hyperparameters.read(self.param_groups) if self._hyperparameters else self.param_groups[0]["lr"]

    def _hyperparameters_now(self) -> list[OptimizerSpec] | None:
        """What the step carries. A model without groups is told its learning rate instead."""
        if self._hyperparameters is not None:
            return self._hyperparameters.read(self.param_groups)
        if not self._replaying:
            self._rate.tell(self.param_groups[0])
        return None

    # --- the step

    def _submit(self, timeout: float | None) -> Future[Tensors] | None:
        """Check the step and submit it. None: a GradScaler leaves it out on this rank, which computes it again."""
        self.model._check()
        if self._scale_lost:
            raise FailedPrecondition("the GradScaler's last step failed", "call zero_grad() and compute the step again")
        gradients, scaled = self._gradients, hasattr(self, "found_inf")
        scale, overflow = getattr(self, "grad_scale", None), bool(getattr(self, "found_inf", False))
        if not self._started and wrappers_around(self._weights.parameters.values()):
            if self._tables.specs:
                raise InvalidArgument("DistributedDataParallel does not support embedding tables", "remove the wrapper")
            gradients.stop_watching()  # each DDP process is a rank, and DDP replaces the gradients with their mean
        if overflow and self._stock is None:
            return None
        if not overflow:
            gradients.check_unchanged(unscaled=scaled and scale is None)
        self._check_frozen()
        buffers = self._weights.values(self._check_weights(may_restore=False))
        if not self._started:
            self._check_resumed()
        if self._tracker is not None:
            self._tracker.before_step()
        gradients.irregular |= scaled or (gradients.open is not None and self._sent_with != self._settings())
        if gradients.irregular:
            self._withdraw(timeout)
        names = self._with_gradients()
        if scale is not None and not overflow:
            inverse = scale.double().reciprocal().float()
            for parameter in (*self._weights.parameters.values(), *self._tables.parameters.values()):
                if parameter.grad is not None:
                    parameter.grad.mul_(inverse.to(parameter.grad.device))
        rows = self._tables.rows(self._unused)
        if (opened := gradients.open) is not None:
            late = [name for name in opened.missing if name in names]  # accumulated under no_sync(), or set by hand
            gradients.fill(opened.buffer, late)
            for name in late:
                opened.put(name)
            return opened.finish(partial=True, timeout=timeout, buffers=buffers, rows=rows or None)
        return self._push(names, rows, buffers, timeout, skip=overflow or self._replaying)

    def _push(
        self, names: set[str], rows: Mapping[str, Any], buffers: Mapping[str, Any], timeout: float | None, *, skip: bool
    ) -> Future[Tensors]:
        """Push the whole step at once. A step that is repeated only fetches the result that it had."""
        model, hyperparameters = self.model, self._hyperparameters_now()
        rates = self._tables.rates(self.param_groups)
        if skip or not (names or rows):
            kind = PushKind.SKIP if skip else PushKind.EMPTY
            return model._push_pull_without_gradient(kind, timeout, self._received, hyperparameters, buffers, rates)
        buffer = self._gradients.buffer(model.buffer)
        self._gradients.fill(buffer, list(names))
        whole = bool(names) and len(names) == len(self._weights.parameters)
        return model.push_pull(
            buffer if whole else {name: buffer[name] for name in names},
            partial=(not whole and self._stock is not None) or not names or len(rows) < len(self._tables.specs),
            timeout=timeout,
            out=self._received,
            hyperparameters=hyperparameters,
            buffers=buffers,
            rows=rows or None,
            table_rates=rates,
        )

    def _with_gradients(self) -> set[str]:
        """The parameters that the step updates. Raises InvalidArgument for one that must have a gradient."""
        frozen = self.model._preparer.frozen
        trained = {name: one for name, one in self._weights.parameters.items() if name not in frozen}
        missing = [name for name, parameter in trained.items() if parameter.grad is None]
        if missing and self._unused == "error":
            named = listed(f"tensor {name!r}: expected a gradient, received none" for name in missing)
            raise InvalidArgument(named, "was it part of the loss? unused='zeros' counts it as zeros")
        return trained.keys() - (missing if self._unused == "skip" else ())

    def _finish_step(self, skipped: bool) -> None:
        if self._stock is not None:
            self._stock._opt_called = True  # or a scheduler that is attached to it warns that it made no step
        if (tracker := self._tracker) is not None:
            for scaler in tracker.scalers() if skipped and hasattr(self, "found_inf") else ():
                for found in scaler._found_inf_per_device(self).values():
                    found.fill_(1.0)  # as under DDP, an overflow on any rank lowers the scale on all
            tracker.after_step()

    def _after_step(self) -> None:
        model = self.model
        self._finish_step(model.skipped)
        if model._engine.identical and not self._warned:
            self._warned = True
            log.warning(
                "all ranks of model %r sent identical gradients in step %d, so they probably use the same batches; "
                "give each rank its own data with a DistributedSampler, paramserver.transformers.Trainer or "
                "paramserver.lightning.ParamServerStrategy",
                model.name,
                model.step - 1,
            )
        self._started, self._replaying = True, False

    # --- checks

    def _check_before_first_step(self) -> None:
        """Take up weights that were loaded after the constructor, while no forward pass has used them yet."""
        if not self._started and not self._checked:
            self._check_weights(may_restore=True)
            self._checked = True

    def _check_weights(self, *, may_restore: bool) -> list[str]:
        """Returns the buffers that have changed. Raises FailedPrecondition for a change that the step would undo."""
        model, weights = self.model, self._weights
        parameters, buffers = weights.changed()
        if not parameters:
            return buffers
        # Replacing the model would drop the rows of tables, and in asynchronous training the steps of other ranks.
        if not (self._started or self._opened_at or self._tables.specs or self._asynchronous):
            if self._tracker is not None:
                self._tracker.wait()
            loading.make_initial(self._client, model, weights, self._timeout)
            weights.accept(parameters)
            if self._tracker is not None:
                self._tracker.store_again()
            return buffers
        if may_restore and loading.were_loaded_before(model, weights, parameters, self._timeout):
            self._copy_in()
            return []
        raise loading.changed_error(parameters, model.step)

    def _check_resumed(self) -> None:
        """Reject or report a first step after a restart that would not continue the run."""
        model = self.model
        if self._tracker is not None:
            others = (one for one in list(_open) if one is not self and not one.model._closed)
            if any((one._thread, one.model.rank) == (self._thread, model.rank) for one in others):
                raise FailedPrecondition(
                    "track() cannot resume a loop with several DistributedOptimizers",
                    "put all parameters into one optimizer with several groups, or close the other optimizer",
                )
            return
        if not self._opened_at or self._restored:
            return
        resumes = f"model {model.name!r} resumes at step {model.step} without track()"
        hint = "call optimizer.track(scheduler=scheduler, ...) before the loop"
        if self._stock is not None and "initial_lr" in self.param_groups[0]:
            raise FailedPrecondition(f"{resumes}, so its learning rate schedule would start again", hint)
        if self._stock is not None or hasattr(self.step, "_wrapped_by_lr_sched"):
            log.warning("%s: the script must restore its schedule, data and random state itself; or %s", resumes, hint)

    def _check_frozen(self) -> None:
        frozen, parameters = self.model._preparer.frozen, self._weights.parameters
        if unfrozen := [name for name in frozen if name in parameters and parameters[name].requires_grad]:
            several = f" (and {len(unfrozen) - 1} more)" if len(unfrozen) > 1 else ""
            raise FailedPrecondition(
                f"tensor {unfrozen[0]!r}{several}: expected a frozen parameter, as it was when the optimizer was made, "
                "received one that requires a gradient",
                "close() this and make another optimizer of this name, which computes the step again",
            )

    def _copy_in(self) -> None:
        self._weights.copy_in(self._views)


def _listed(named_parameters: Any) -> Any:
    return list(named_parameters) if isinstance(named_parameters, Iterable) else named_parameters


def _is_pairs(source: Any) -> bool:
    """Whether it is neither a module nor parameter groups."""
    groups = isinstance(source, list) and bool(source) and isinstance(source[0], dict)
    return not groups and not isinstance(source, torch.nn.Module)
