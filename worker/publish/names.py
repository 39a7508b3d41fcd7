"""Removes the prefixes that PyTorch's wrappers add to the tensor names in a state dict."""

from __future__ import annotations

from collections.abc import Iterable

WRAPPERS = frozenset({"_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module"})
"""The name components that torch.compile, FSDP and activation checkpointing add. They can wrap any submodule."""
PARALLEL = "module."
"""The prefix that DistributedDataParallel and DataParallel add. `module` is also an ordinary attribute name, so the
prefix is removed only if all tensors have it.
"""


def unwrapped(names: Iterable[str]) -> dict[str, str]:
    """Map each name to its name in the unwrapped model. If two names would collide, all stay as they are."""
    found = {name: ".".join(word for word in name.split(".") if word not in WRAPPERS) or name for name in names}
    while found and all(name.startswith(PARALLEL) for name in found.values()):
        found = {name: plain.removeprefix(PARALLEL) for name, plain in found.items()}
    return found if len(set(found.values())) == len(found) else {name: name for name in found}
