"""Finds the tensors that were changed since they were set to the servers' values.

Most tensors are fingerprinted in full for every check. That would be too slow for a large frozen model, so a *resting*
tensor is checked by PyTorch's version counter, its address and a sample of its values. Those miss only a write through
`.data` that changes few elements. To find that too, resting tensors are fingerprinted in full in turn.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

import torch

from paramserver.worker.pytorch.fingerprint import Fingerprint, fingerprint, same
from paramserver.worker.pytorch.process_group import local_part

log = logging.getLogger("paramserver")

FULL_CHECK_BYTES = 8 << 20
"""The bytes of resting tensors that are fingerprinted in full per step, on average."""
SAMPLE_ELEMENTS = 256
SETTLING_STEPS = 8
"""A tensor that has changed may rest again after this many steps without a change."""


class _Glance(NamedTuple):
    identity: tuple[object, ...]
    sample: Fingerprint


class Changes:
    def __init__(self, tensor: Callable[[str], torch.Tensor]) -> None:
        """`tensor` looks up a name. A module may replace a tensor with another."""
        self._tensor = tensor
        self._known: dict[str, Fingerprint] = {}
        self._resting: dict[str, _Glance] = {}
        self._turns: deque[str] = deque()
        self._credit = 0
        self._due: set[str] = set()
        """The resting tensors that are fingerprinted in full in this step."""
        self._unsettled: dict[str, int] = {}
        """By tensor: the steps until it may rest."""
        self.found: set[str] = set()
        """The tensors that were found changed, and were not accepted since."""

    def accept(self, names: Iterable[str]) -> None:
        """Treat the current values of these tensors as the servers'."""
        for name in names:
            self._known[name] = fingerprint(local_part(self._tensor(name)))
            self._resting.pop(name, None)
            self.found.discard(name)

    def among(self, names: Iterable[str]) -> list[str]:
        """Those of the tensors that have changed."""
        changed = [name for name in names if self._differs(name)]
        self.found.update(changed)
        self.unsettle(changed)
        return changed

    def unsettle(self, names: Iterable[str]) -> None:
        self._unsettled.update(dict.fromkeys(names, SETTLING_STEPS))

    def is_settled(self, name: str) -> bool:
        return name not in self._unsettled

    def begin_step(self, resting: Collection[str]) -> None:
        """Name the resting tensors. Those that are new among them must have been accepted or checked just now."""
        self._unsettled = {name: left - 1 for name, left in self._unsettled.items() if left > 1}
        before = self._resting
        self._resting = {name: before.get(name) or _glance(self._tensor(name)) for name in resting}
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

    def _differs(self, name: str) -> bool:
        tensor, before = self._tensor(name), self._resting.get(name)
        if before is None or name in self.found:
            return not same(self._known[name], fingerprint(local_part(tensor)))
        now = _glance(tensor)
        looks_same = now.identity == before.identity and same(now.sample, before.sample)
        if looks_same and name not in self._due:
            return False
        if same(self._known[name], fingerprint(local_part(tensor))):
            self._resting[name] = now
            return False
        if looks_same and len(self._due) < len(self._turns):
            log.warning(
                "frozen parameter %r was changed through .data, possibly several steps ago, and the servers and other "
                "ranks did not have the change until now; change the parameter itself under torch.no_grad()",
                name,
            )
        return True


def _glance(tensor: torch.Tensor) -> _Glance:
    local = local_part(tensor).detach()
    span = 1 + sum((size - 1) * stride for size, stride in zip(local.shape, local.stride(), strict=True))
    stride = span // SAMPLE_ELEMENTS | 1  # odd, so that the sample does not lie in a few columns
    sample = local.as_strided((-(-span // stride),), (stride,)) if local.numel() else local
    version = 0 if tensor.is_inference() else tensor._version
    identity = version, local.data_ptr(), local.dtype, local.shape, local.stride()
    return _Glance(identity, fingerprint(sample.clone(memory_format=torch.contiguous_format)))
