"""Makes a write to a table's placeholder parameter raise an error that names the table.

A placeholder has the shape of its gradient, but only one element of memory, so PyTorch rejects most writes with advice
that cannot help. While an optimizer trains the table, the placeholder has a subclass that overrides the methods that
write. Unlike `__torch_function__`, this adds no cost to the other operations.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch

from paramserver.errors import InvalidArgument

_NOT_VALUES = ("requires_grad_", "share_memory_", "detach_", "rename_")
_WRITES = (
    *(name for name in dir(torch.Tensor) if name.endswith("_") and name[0] != "_" and name not in _NOT_VALUES),
    *("__iadd__", "__isub__", "__imul__", "__itruediv__", "__setitem__"),
)
_DATA: Any = torch.Tensor.data


def resize(placeholder: torch.Tensor, like: torch.Tensor) -> None:
    """Give the placeholder the shape of a gradient, as PyTorch requires, without allocating memory."""
    _DATA.__set__(placeholder, like.new_zeros(()).expand(like.shape))


@contextlib.contextmanager
def rejecting_writes(placeholder: torch.nn.Parameter, names: str) -> Iterator[None]:
    """Raise InvalidArgument for a write to the placeholder, or to its `data` or `detach()`. `names` are its tables."""

    def error() -> InvalidArgument:
        return InvalidArgument(
            f"the script writes to the parameter of table {names}, which is only a placeholder for its rows",
            "skip the parameters of paramserver's embedding modules, and change their output instead; or use "
            "torch.nn.Embedding with update_on='workers'",
        )

    def guarded(name: str) -> Callable[..., Any]:
        def write(tensor: torch.Tensor, *given: Any, **named: Any) -> Any:
            if _is_placeholder(tensor):
                raise error()
            return getattr(torch.Tensor, name)(tensor, *given, **named)

        return write

    def view(tensor: torch.Tensor) -> torch.Tensor:
        return _DATA.__get__(tensor).as_subclass(view_kind) if _is_placeholder(tensor) else _DATA.__get__(tensor)

    def assign(tensor: torch.Tensor, values: torch.Tensor) -> None:
        if _is_placeholder(tensor) and values.any():  # `Module.to` assigns the converted zeros.
            raise error()
        _DATA.__set__(tensor, values)

    def pickled(tensor: Any, protocol: Any) -> Any:
        return plain(_DATA.__get__(tensor), tensor.requires_grad).__reduce_ex__(protocol)

    plain = type(placeholder)
    members: dict[str, Any] = {name: guarded(name) for name in _WRITES}
    members |= {"detach": view, "data": property(view, assign), "__reduce_ex__": pickled}
    members["__deepcopy__"] = lambda tensor, _: plain(_DATA.__get__(tensor).clone(), tensor.requires_grad)
    members["__torch_function__"] = plain.__torch_function__  # The results of operations are plain tensors.
    view_kind = type("Tensor", (torch.Tensor,), members)
    placeholder.__class__ = type(plain.__name__, (plain,), members)
    try:
        yield
    finally:
        placeholder.__class__ = plain


def _is_placeholder(tensor: torch.Tensor) -> bool:
    """Return False before the first backward pass, when the placeholder is empty and a write does nothing."""
    return bool(tensor.numel())
