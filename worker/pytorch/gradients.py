"""Watches the gradients of a step between `backward()` and `step()`, and sends them early when that is safe.

Gradients that are sent during the backward pass are held by the servers until `step()` submits them (S15 held-sums).
If the step turns out to differ from what was sent, the optimizer withdraws it and pushes the gradients as they are
then. A step is sent early only if the previous one had a single backward pass and no change after it.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch

from paramserver.worker.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.push.handover import Handover
from paramserver.worker.pytorch.fingerprint import Fingerprint, fingerprint, same
from paramserver.worker.tensors import Tensors

CHANGED = (
    "to clip as DistributedDataParallel does, remove the call and pass max_grad_norm=; overlap=False allows any "
    "change, which then applies to this rank's gradient before the mean is taken"
)


class _Seen(NamedTuple):
    gradient: torch.Tensor
    version: int
    fingerprint: Fingerprint


class Gradients:
    def __init__(
        self,
        parameters: Mapping[str, torch.nn.Parameter],
        *,
        watch: bool,
        accumulated: Callable[[], None],
        begin: Callable[[], Handover | None],
        tables: Mapping[str, torch.nn.Parameter],
    ) -> None:
        """`watch`: whether to reject changes and send early. `accumulated` is called for every gradient. `begin` opens
        a held step, or returns None if that is not possible. `tables`: the placeholders of tables, whose gradients are
        reported through `note` and never sent early."""
        self._parameters = {**parameters, **tables}
        self._tables = tables
        self._watch = watch
        self._accumulated = accumulated
        self._begin = begin
        self._lock = threading.Lock()
        self._hooks: dict[str, Any] = {}
        self._seen: dict[str, _Seen] = {}
        self._buffer: Tensors | None = None
        self._views: dict[str, torch.Tensor] = {}
        self._streams = False
        self.may_stream = watch
        self.local = False
        """Inside `no_sync()`."""
        self.waiting = False
        """The step was submitted and is not done."""
        self.open: Handover | None = None
        """The step that is being sent early."""
        self.irregular = False
        """The gradients of this step may differ from what the hooks have seen."""
        self._register()

    def _register(self) -> None:
        for name, parameter in self._parameters.items():
            if parameter.requires_grad and name not in self._hooks and name not in self._tables:
                hook = functools.partial(self.note, name)
                self._hooks[name] = parameter.register_post_accumulate_grad_hook(hook)

    def close(self) -> None:
        for hook in self._hooks.values():
            hook.remove()
        self._hooks.clear()

    @torch.no_grad()
    def note(self, name: str, parameter: torch.Tensor) -> None:
        """Called by the backward pass, on any thread."""
        with self._lock:
            self._accumulated()
            if not self._watch:
                return
            self.irregular |= self._seen.pop(name, None) is not None and name not in self._tables
            if self.local or parameter.grad is None:
                return
            gradient = _dense(name, parameter.grad)
            if self.waiting:
                raise FailedPrecondition(
                    f"tensor {name!r}: received a gradient while the step before is in flight",
                    "step() again completes it; then compute the next gradients",
                )
            early = not self.irregular and name not in self._tables
            if self._streams and self.open is None and early:
                self.open = self._begin()
                self._streams = self.open is not None
            if self.open is not None and early:
                self.fill(self.open.buffer, [name])
                self.open.put(name)
            self._seen[name] = _Seen(gradient, gradient._version, fingerprint(gradient))

    def stop_watching(self) -> None:
        """Send gradients only in `step()`, as they are then. Nothing may have been sent early yet."""
        self._watch = self.may_stream = False
        self._seen.clear()

    def discard(self) -> None:
        """The gradients so far were zeroed or rejected."""
        self.irregular |= self.open is not None and bool(self._seen)
        self._seen.clear()

    def done(self) -> None:
        """The step was applied."""
        self._streams = self.may_stream and not self.irregular
        self.waiting = self.irregular = False
        self.open = None
        self._seen.clear()
        self._register()

    def check_unchanged(self, *, unscaled: bool) -> None:
        """Raises FailedPrecondition if a gradient was changed after the backward pass. Under DistributedDataParallel
        such a change would apply to the mean, which no rank has here.

        Args:
            unscaled: a GradScaler has changed the values, so only changes that PyTorch counts can be detected.
        """
        changed = []
        for name, seen in self._seen.items():
            gradient = self._parameters[name].grad
            if gradient is None:
                self.irregular = True
            elif (
                gradient is not seen.gradient
                or gradient._version != seen.version
                or not (unscaled or same(seen.fingerprint, fingerprint(gradient)))
            ):
                changed.append(name)
        if changed:
            several = f" (and {len(changed) - 1} more)" if len(changed) > 1 else ""
            raise FailedPrecondition(
                f"tensor {changed[0]!r}{several}: its gradient was changed between backward() and step(), for example "
                "by clip_grad_norm_(); nothing was applied",
                CHANGED,
            )

    def fill(self, buffer: Tensors, names: list[str]) -> None:
        """Copy the gradients of these parameters into the buffer; zeros for those that have none."""
        if self._buffer is not buffer:
            self._buffer, self._views = buffer, {name: torch.from_numpy(array) for name, array in buffer.items()}
        for name in names:
            gradient = self._parameters[name].grad
            if gradient is None:
                self._views[name].zero_()
            else:
                self._views[name].copy_(_dense(name, gradient))

    def buffer(self, new: Callable[[], Tensors]) -> Tensors:
        """The buffer that was filled last, or a new one."""
        return new() if self._buffer is None else self._buffer


def _dense(name: str, gradient: torch.Tensor) -> torch.Tensor:
    if gradient.layout is not torch.strided:
        raise InvalidArgument(
            f"tensor {name!r}: expected a dense gradient, received {str(gradient.layout).removeprefix('torch.')}",
            "of an Embedding: sparse=False",
        )
    return gradient
