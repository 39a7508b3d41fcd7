"""Wraps the private PyTorch names that the optimizer and the backend use.

A new PyTorch release may change any of them. `test_torch_internals.py` checks what each function relies on.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from types import FrameType
from typing import Any

import torch

OPTIMIZER_FLAGS = ("_opt_called", "_step_count", "_warned_capturable_if_run_uncaptured")
"""The attributes that PyTorch adds to an optimizer after its construction."""


def uncompiled[F: Callable[..., Any]](function: F) -> F:
    """Like `torch.compiler.disable`, but import the compiler only in the first call."""
    return torch._disable_dynamo(function)  # type: ignore[attr-defined, return-value, unused-ignore]


def caller(module: str, function: str | None = None) -> FrameType | None:
    """Return the innermost frame of the current call stack that belongs to this module and function, or None."""
    frame: FrameType | None = sys._getframe(1)
    while frame and not (frame.f_globals.get("__name__") == module and function in (None, frame.f_code.co_name)):
        frame = frame.f_back
    return frame


def in_distributed_checkpoint() -> bool:
    """Return whether the caller runs inside `get_state_dict`, `set_state_dict` or a related function."""
    return caller("torch.distributed.checkpoint.state_dict") is not None


def in_accelerate_prepare() -> bool:
    """Return whether Accelerate is saving and reloading a state dict, which it does only to move it to a device."""
    return caller("accelerate.optimizer", "__init__") is not None


class BackwardEnd:
    """Calls a function at the end of the script's outermost backward pass."""

    def __init__(self, ended: Callable[[], None], *, nested: bool = False, last: bool = False) -> None:
        """With `nested`, inner passes call `ended` too. With `last`, it runs after the callbacks of DDP and FSDP2."""
        self._callback, self._nested, self._last = ended, nested, last
        self._queued: set[int] = set()
        """The IDs of the backward passes that already have an end-of-pass callback."""

    def watch(self) -> None:
        """Arrange for the callback to run when the current backward pass ends. Hooks may call this repeatedly."""
        backward = current_backward()
        if backward != -1 and backward not in self._queued:
            self._queued.add(backward)
            queue, ended = torch.autograd.Variable._execution_engine.queue_callback, partial(self._ended, backward)
            queue(partial(queue, ended) if self._last else ended)

    @uncompiled
    def _ended(self, backward: int) -> None:
        self._queued.discard(backward)
        outer = torch._C._current_autograd_node()
        if outer is None or self._nested:
            self._callback()
            return

        # This was a nested backward pass, which reentrant activation checkpointing runs inside a node of the script's
        # pass. Wait until the outer pass resumes, and then watch for its end.
        def resumed(_: Any) -> None:
            hook.remove()
            self.watch()

        following = next((node for node, _ in outer.next_functions if node is not None), None)
        if following is not None:
            hook = following.register_prehook(resumed)


def current_backward() -> int:
    """Return a number that identifies the backward pass that this thread is running, or -1."""
    return torch._C._current_graph_task_id()


def user_of_gradient() -> str:
    """Return who runs the operation that calls `__torch_function__`: "script", "unscale_", or "" for anyone else.

    Hooks, `zero_grad()`, a GradScaler and this package handle a rank's own gradient just as they do under DDP.
    """
    if current_backward() != -1:
        return ""
    frame: FrameType | None = sys._getframe(1)
    while frame and str(frame.f_globals.get("__name__")).startswith("paramserver."):
        frame = frame.f_back
    user = "script"
    while frame and (module := str(frame.f_globals.get("__name__"))).partition(".")[0] == "torch":
        if module.endswith("amp.grad_scaler") and frame.f_code.co_name == "unscale_":
            return "unscale_"
        if module.endswith("amp.grad_scaler") or frame.f_code.co_name == "zero_grad":
            user = ""
        frame = frame.f_back
    return "" if frame is None or module.startswith("paramserver.") else user


def clipping_limit() -> Any:
    """Return the `max_norm` of the `clip_grad_norm_` that is running in this thread, or None."""
    frame = caller("torch.nn.utils.clip_grad", "clip_grad_norm_")
    return None if frame is None else frame.f_locals.get("max_norm")


def call_plainly(function: Any, given: Any, named: Any) -> Any:
    """Call a function of PyTorch as if no argument had a `__torch_function__`."""
    with torch._C.DisableTorchFunctionSubclass():
        return function(*given, **named)


def unscaled_by(function: Any, given: Any) -> list[torch.Tensor]:
    """Return the gradients that this call unscales, if it is the operation of `GradScaler.unscale_`."""
    return given[0] if function is torch._amp_foreach_non_finite_check_and_unscale_ else []


def in_autograd_grad(leaf: Any) -> bool:
    """Return whether `torch.autograd.grad` is computing the gradient of the parameter that has this graph node."""
    try:
        torch._C._will_engine_execute_node(leaf)
    except RuntimeError:
        return True
    return False


def rebuilt_buckets(wrapper: Any) -> list[torch.Tensor]:
    """Return the parameters in the order of DDP's final buckets, or nothing before the first backward pass.

    All ranks must call this together. If a rebuild is pending, it happens now instead of in the next forward pass.
    """
    wrapper._has_rebuilt_buckets |= wrapper.reducer._rebuild_buckets()
    buckets = wrapper.reducer._get_zeros_like_grad_buckets() if wrapper._has_rebuilt_buckets else ()
    return [one for bucket in buckets for one in bucket.parameters()]


@torch.enable_grad()
def backward_in_order(wrapper: Any, parameters: list[torch.Tensor]) -> None:
    """Run a backward pass of zeros in which DDP receives the gradients in this order."""
    wrapper.reducer.prepare_for_forward()
    views = [one.view_as(one) for one in reversed(parameters)]  # Autograd runs the newest node first.
    wrapper.reducer.prepare_for_backward([])
    torch.autograd.backward(views, [one.new_zeros(()).expand_as(one) for one in views])
    wrapper.zero_grad()


def stop_workers(loader: Any, *iterators: Any) -> None:
    """End the worker processes of a data loader's own iterator, and those of `iterators`."""
    for iterator in {loader._iterator, *iterators} - {None}:
        iterator._shutdown_workers()
    loader._iterator = None
    if hasattr(loader, "_initial_iter_for_state_dict"):  # torchdata's loader.
        loader._initial_iter_for_state_dict = False


def loaded_batches(loader: Any) -> list[Any]:
    """End the pass of a data loader's persistent workers, and return the batches that they were already loading."""
    iterator = getattr(loader._iterator, "_iterator", loader._iterator)  # `prefetch_rows` wraps the iterator.
    if iterator is None:
        return []
    iterator._sampler_iter = iter(())
    return list(iterator)


def starts_workers_once(loader: Any) -> bool:
    """Return whether the next pass over a data loader starts its persistent workers."""
    return bool(loader.persistent_workers and loader.num_workers and loader._iterator is None)


def is_joining(wrapper: Any) -> bool:
    """Return whether the script has used `join()` on a DDP module."""
    return bool(wrapper._join_config.enable)


def is_transformed(tensor: torch.Tensor) -> bool:
    """Return whether the tensor belongs to a `torch.func` transform, which hides its values."""
    return bool(torch._C._functorch.is_functorch_wrapped_tensor(tensor))


def version(tensor: torch.Tensor) -> int:
    """Return the counter that every in-place operation increases, except one on `tensor.data`."""
    return tensor._version


def copy_each(targets: list[Any], values: list[Any]) -> None:
    torch._foreach_copy_(targets, values)


def tree_leaves(value: Any) -> list[Any]:
    return torch.utils._pytree.tree_leaves(value)


def local_shard(tensor: Any) -> torch.Tensor:
    return tensor._local_tensor


def own_tensors(module: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor, bool]]:
    """Yield (attribute, tensor, is a parameter) for the state dict's tensors that belong directly to `module`."""
    for attribute, tensor in (*module._parameters.items(), *module._buffers.items()):
        if tensor is not None and attribute not in module._non_persistent_buffers_set:
            yield attribute, tensor, attribute in module._parameters


def non_persistent_buffers(module: torch.nn.Module) -> dict[str, Any]:
    return {name: one for name, one in module._buffers.items() if name in module._non_persistent_buffers_set}


def children(module: torch.nn.Module) -> dict[str, Any]:
    """Return the module's own dictionary of submodules. Unlike `named_children()`, it includes duplicates."""
    return module._modules


def put_tensor(module: torch.nn.Module, attribute: str, tensor: torch.Tensor) -> None:
    """Register a tensor without validating its name."""
    tensors: dict[str, Any] = module._parameters if isinstance(tensor, torch.nn.Parameter) else module._buffers
    tensors[attribute] = tensor


def mark_stepped(optimizer: Any) -> None:
    """Keep a scheduler from warning that `step()` was never called."""
    optimizer._opt_called = True


def has_scheduler(optimizer: torch.optim.Optimizer) -> bool:
    return hasattr(optimizer.step, "_wrapped_by_lr_sched") or hasattr(optimizer.step, "_with_counter")  # before 2.4


def step_hooks(optimizer: torch.optim.Optimizer) -> int:
    return len(optimizer._optimizer_step_pre_hooks) + len(optimizer._optimizer_step_post_hooks)


def run_hooks(optimizer: torch.optim.Optimizer, kind: str, state: Any = None) -> Any:
    """Run the hooks of `register_KIND_hook`. If they take a state dict, pass it and use the result."""
    for hook in getattr(optimizer, f"_optimizer_{kind}_hooks").values():
        if state is None:
            hook(optimizer)
        elif (result := hook(optimizer, state)) is not None:
            state = result
    return state


def report_overflow(scaler: Any, optimizer: torch.optim.Optimizer) -> None:
    """Make the GradScaler's next `update()` lower the scale."""
    for found in scaler._found_inf_per_device(optimizer).values():
        found.fill_(1.0)


def store_of(group: Any) -> Any:
    return torch.distributed.distributed_c10d._get_process_group_store(group)


def store_host(group: Any) -> str:
    """Return the host of the group's key-value store, or "" if the store is not a TCP server."""
    store = store_of(group)
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    return getattr(store, "host", "")


def timeout_of(group: Any) -> timedelta:
    """Return the timeout that `init_process_group` has given the group, or PyTorch's default if it is unknown."""
    backends = (group._get_backend(device) for device in group._device_types)
    found = (getattr(getattr(one, "options", None), "_timeout", None) for one in backends)
    return max(filter(None, found), default=timedelta(minutes=30))


def device_types(group: Any) -> set[str]:
    return {device.type for device in group._device_types}


def broadcast_objects(tensor: torch.Tensor) -> tuple[list[Any], list[int]] | None:
    """If `broadcast_object_list` is sending its pickles in `tensor`, return its list and the broadcast sizes."""
    frame = caller("torch.distributed.distributed_c10d", "broadcast_object_list")
    if frame is None or frame.f_locals.get("object_tensor") is not tensor:
        return None
    return frame.f_locals["object_list"], frame.f_locals["object_sizes_tensor"].tolist()


def unpickled(tensor: torch.Tensor, group: Any) -> Any:
    return torch.distributed.distributed_c10d._tensor_to_object(tensor, len(tensor), group)
