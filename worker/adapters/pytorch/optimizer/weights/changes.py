"""Finds the tensors that the script has changed since they were last set to the servers' values.

For most tensors, every check computes a fingerprint (a checksum) of all values. That would be too slow for a large
frozen model. The caller can therefore declare a tensor *resting*, which means that it is not expected to change. A
resting tensor gets a quick check of its version counter, its address and a sample of its values.

The quick check misses only a write through `.data` that changes few elements. To detect such writes too, the resting
tensors take turns at getting a full check. For example, with 800 MiB of resting tensors and a budget of 8 MiB per step,
each tensor gets a full check about every 100 steps.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

import torch

from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.fingerprint import Fingerprint, differing, fingerprints, was_moved
from paramserver.worker.adapters.pytorch.common.process_group import local_part

log = logging.getLogger("paramserver")

FULL_CHECK_BYTES = 8 << 20
"""The budget for full checks of resting tensors, in bytes per step on average."""
SAMPLE_ELEMENTS = 256
SETTLING_STEPS = 8
"""A changed tensor may become resting again after this many steps without a change."""


class _Glance(NamedTuple):
    """The values that the quick check of a resting tensor compares."""

    identity: tuple[object, ...]
    sample: Fingerprint


class ChangeDetector:
    """Compares tensors with the fingerprints that were taken when they last matched the servers' values."""

    def __init__(self, tensor: Callable[[str], torch.Tensor]) -> None:
        """Create a detector. `tensor` looks up a tensor by name on every use, as a module may replace its tensors."""
        self._tensor = tensor
        self._known: dict[str, Fingerprint] = {}
        self._resting: dict[str, _Glance] = {}
        self._turns: deque[str] = deque()
        self._credit = 0
        self._due: set[str] = set()
        """The resting tensors that get a full check in this step."""
        self._unsettled: dict[str, int] = {}
        """For each recently changed tensor, the number of steps until it may become resting."""
        self.found: set[str] = set()
        """The names of the tensors that a check has found to be changed. A name stays here until it is passed to
        `accept`.
        """

    def accept(self, names: Iterable[str]) -> None:
        """Record the current values of these tensors as the baseline for later checks."""
        for name, known in fingerprints(self._parts(names)).items():
            self._known[name] = known
            self._resting.pop(name, None)
            self.found.discard(name)

    def among(self, names: Iterable[str]) -> list[str]:
        """Return the names in `names` whose tensors have changed. This synchronizes at most twice with each device."""
        parts = self._parts(names)
        resting = parts.keys() & self._resting.keys() - self.found
        looks_same = self._looking_same(resting)
        checked = {name: part for name, part in parts.items() if name not in looks_same or name in self._due}
        changed = differing(self._known, checked)
        for name in looks_same.intersection(changed) if len(self._due) < len(self._turns) else ():
            log.warning(
                "frozen parameter %r was changed through .data, possibly several steps ago, and the servers and other "
                "ranks did not have the change until now; change the parameter itself under torch.no_grad()",
                name,
            )
        moved = {name for name, part in checked.items() if was_moved(self._known[name], part)}
        self._known |= fingerprints(self._parts(moved.difference(changed)))
        self._resting |= self._glances(resting.difference(looks_same, changed))
        self.found.update(changed)
        self.unsettle(changed)
        return changed

    def unsettle(self, names: Iterable[str]) -> None:
        self._unsettled.update(dict.fromkeys(names, SETTLING_STEPS))

    def is_settled(self, name: str) -> bool:
        return name not in self._unsettled

    def begin_step(self, resting: Collection[str]) -> None:
        """Set the resting tensors for the next step, and choose which of them get a full check.

        If a tensor in `resting` is not resting yet, the caller must pass it to `accept` or `among` just before this
        call.
        """
        self._unsettled = {name: left - 1 for name, left in self._unsettled.items() if left > 1}
        glances = self._resting | self._glances([name for name in resting if name not in self._resting])
        self._resting = {name: glances[name] for name in resting}
        waiting = [name for name in self._turns if name in self._resting]
        self._turns = deque(dict.fromkeys([*waiting, *self._resting]))
        self._due, self._credit = set(), self._credit + FULL_CHECK_BYTES
        while len(self._due) < len(self._turns):
            size = local_part(self._tensor(self._turns[0])).nbytes
            if size > self._credit:
                return
            self._credit -= size
            self._due.add(self._turns[0])
            self._turns.rotate(-1)
        self._credit = 0

    def _parts(self, names: Iterable[str]) -> dict[str, torch.Tensor]:
        return {name: local_part(self._tensor(name)) for name in names}

    def _glances(self, names: Collection[str]) -> dict[str, _Glance]:
        samples = fingerprints({name: _sample(self._tensor(name)) for name in names})
        return {name: _Glance(_identity(self._tensor(name)), samples[name]) for name in names}

    def _looking_same(self, resting: Iterable[str]) -> set[str]:
        names = [name for name in resting if _identity(self._tensor(name)) == self._resting[name].identity]
        known = {name: self._resting[name].sample for name in names}
        return known.keys() - differing(known, {name: _sample(self._tensor(name)) for name in names})


def _identity(tensor: torch.Tensor) -> tuple[object, ...]:
    local, version = local_part(tensor), 0 if tensor.is_inference() else internals.version(tensor)
    return version, local.data_ptr(), local.dtype, local.shape, local.stride()


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    local = local_part(tensor).detach()
    span = 1 + sum((size - 1) * stride for size, stride in zip(local.shape, local.stride(), strict=True))
    stride = span // SAMPLE_ELEMENTS | 1  # An odd stride keeps the sample from hitting only a few columns.
    sample = local.as_strided((-(-span // stride),), (stride,)) if local.numel() else local
    return sample.clone(memory_format=torch.contiguous_format)
