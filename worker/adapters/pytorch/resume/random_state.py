"""Reads and restores the state of the global random number generators, on the host and on accelerators.

A restarted rank may be given different GPUs, so this module also maps its old devices to its new devices.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from paramserver.worker.tracking import HOST_GENERATORS, State, Stateful, global_state, set_global_state

GENERATORS = (torch.Generator, *HOST_GENERATORS)


def host_random_state() -> dict[str, Any]:
    """Return the state of the global CPU generators of Python, NumPy and PyTorch."""
    return global_state() | {"torch": torch.get_rng_state()}


def set_host_random_state(state: Mapping[str, Any]) -> None:
    """Restore a result of `host_random_state`. Generators that are missing from `state` stay unchanged."""
    set_global_state(state)
    if "torch" in state:
        torch.set_rng_state(state["torch"])


def random_state() -> dict[str, Any]:
    """Return the state of the CPU generators, and of every device of each initialized accelerator type."""
    state = host_random_state() | {"cuda": torch.cuda.get_rng_state() if torch.cuda.is_initialized() else None}
    devices = {}
    accelerator = torch.accelerator.current_accelerator()
    for kind in sorted({"cuda", getattr(accelerator, "type", "cuda")}):
        module = getattr(torch, kind)
        if getattr(module, "is_initialized", module.is_available)():  # MPS has no `is_initialized`.
            for index in range(module.device_count()):
                devices[f"{kind}:{index}"] = module.get_rng_state(torch.device(kind, index))
    return state | {"devices": devices} if devices else state


def set_random_state(state: Mapping[str, Any], moves: Mapping[str, str] | None = None) -> None:
    """Restore a result of `random_state` or `host_random_state`, skipping devices that this process does not have.

    Args:
        moves: Maps a device in the stored state to the device that has replaced it.
    """
    set_host_random_state(state)
    stored = state.get("devices", {})
    wanted = dict(stored)
    if state.get("cuda") is not None and torch.cuda.is_available():
        wanted[f"cuda:{torch.cuda.current_device()}"] = state["cuda"]
    wanted |= {new: stored[old] for old, new in (moves or {}).items() if old in stored}
    for name, value in wanted.items():
        if exists(name):
            module = getattr(torch, name.partition(":")[0])
            if hasattr(module, "init"):
                # Initialize the device now. Otherwise, PyTorch would apply a deferred manual_seed() call later, and
                # overwrite this state.
                module.init()
            module.set_rng_state(value.cpu(), torch.device(name))


@contextlib.contextmanager
def random_state_kept() -> Iterator[None]:
    before = random_state()
    try:
        yield
    finally:
        set_random_state(before)


@contextlib.contextmanager
def random_state_of(state: Mapping[str, Any] | None) -> Iterator[None]:
    """Draw from `state` in this context, and then continue with the current state. None changes nothing."""
    with contextlib.nullcontext() if state is None else random_state_kept():
        if state is not None:
            set_random_state(state)
        yield


def exists(device: str) -> bool:
    """Return whether this process has the given accelerator device, such as "cuda:1"."""
    kind, _, index = device.partition(":")
    module = getattr(torch, kind, None)
    return module is not None and module.is_available() and int(index or 0) < module.device_count()


def moves_between(before: list[str], now: list[str]) -> dict[str, str]:
    """Map each accelerator that a module used before a restart to the device of the same type that it uses now."""
    pairs = zip(before, now, strict=False)
    return {old: new for old, new in pairs if old != "cpu" and old.partition(":")[0] == new.partition(":")[0]}


class GlobalRandomState(Stateful):
    per_rank = True

    def get(self) -> State:
        return State(random_state())

    def set(self, state: State) -> None:
        set_random_state(state.values)
