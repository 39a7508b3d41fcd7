"""Adds the gradients of all ranks in a fixed order, given by a binary tree (S4 fixed-sum-tree).

Floating-point addition is not associative, but the sum must be bit-identical for every order in which the gradients
arrive. The order of additions therefore depends only on the number of ranks.

If a tree node covers n ranks, its left child covers the first k, where k is the largest power of two below n. Its right
child covers the rest. For example, six ranks are added as ((g0 + g1) + (g2 + g3)) + (g4 + g5). Two siblings are added
as soon as both are available.

A rank's gradient for one block (slice) of the model is called its *contribution*. A rank without a gradient sends an
*empty* contribution. It is skipped instead of being added as zeros, because adding 0.0 would turn -0.0 into 0.0. A
compressed contribution is decoded piece by piece while it is added. Contributions are never modified.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import TypeAlias

import numpy as np

from paramserver.numerics import codecs
from paramserver.numerics.codecs import Values
from paramserver.numerics.types import FLOAT, RANKS_MAX, Flat


@dataclass(frozen=True, slots=True)
class TreeNode:
    """One node of the tree. The fields are indexes into `tree(ranks)`, or -1 if there is no such child or parent."""

    left: int
    right: int
    parent: int


@lru_cache(maxsize=64)
def tree(ranks: int) -> tuple[TreeNode, ...]:
    """Return the nodes of the tree for this many ranks. Node r is the leaf of rank r, and the last node is the root."""
    if not 1 <= ranks <= RANKS_MAX:
        raise ValueError(f"ranks: expected 1 to {RANKS_MAX}, received {ranks}")
    children: list[tuple[int, int]] = [(-1, -1)] * ranks
    parents = [-1] * ranks

    def build(first: int, last: int) -> int:
        count = last - first
        if count == 1:
            return first
        half = 1 << ((count - 1).bit_length() - 1)
        left, right = build(first, first + half), build(first + half, last)
        children.append((left, right))
        parents.append(-1)
        parents[left] = parents[right] = len(children) - 1
        return len(children) - 1

    build(0, ranks)
    return tuple(TreeNode(left, right, parent) for (left, right), parent in zip(children, parents, strict=True))


_Partial: TypeAlias = "tuple[Values | None, Flat | None]"
"""The sum of a subtree, which is None if all its contributions were empty. The second item is the same array if later
additions may overwrite it, and None if the array is a rank's contribution.
"""


_NOT_SCANNED = codecs.Scan()


class TreeSum:
    """The sum of one block while its contributions arrive. Only one thread at a time may use an instance.

    It holds at most ceil(ranks / 2) contributions, and at most as many partial sums.
    """

    __slots__ = ("_missing", "_nodes", "_partials", "_root", "scan")

    def __init__(self, ranks: int) -> None:
        self._nodes = tree(ranks)
        self._missing = (1 << ranks) - 1
        """A bit mask of the ranks that have not contributed."""
        self._partials: dict[int, _Partial] = {}
        self._root: Flat | None = None
        self.scan = _NOT_SCANNED
        """The largest magnitude and the checksum of the complete sum, if the last addition computed them."""

    def add(self, rank: int, values: Values | None, out: Flat | None = None) -> bool:
        """Add a rank's contribution, or None for an empty one. Return True once all ranks have contributed.

        If `out` is given, the final addition writes directly to it, which saves a copy. The caller must filter out
        duplicates, because a second contribution from the same rank raises ValueError.
        """
        if out is not None:
            self._root = out
        if rank < 0 or not self._missing >> rank & 1:
            raise ValueError(f"rank {rank} is unknown or has contributed")
        self._missing ^= 1 << rank
        node = rank
        partial: _Partial = values, None
        while (parent := self._nodes[node].parent) >= 0:
            above = self._nodes[parent]
            other = self._partials.pop(above.right if node == above.left else above.left, None)
            if other is None:
                break
            left, right = (partial, other) if node == above.left else (other, partial)
            node, partial = parent, self._combine(left, right, final=above.parent < 0)
        self._partials[node] = partial
        return not self._missing

    @property
    def complete(self) -> bool:
        return not self._missing

    @property
    def empty(self) -> bool:
        """Whether the sum is complete and every contribution was empty."""
        return not self._missing and self._partials[len(self._nodes) - 1][0] is None

    def finish(self, out: Flat) -> Flat:
        """Write the complete sum to `out` and return `out`.

        Nothing is copied if the final addition already wrote to `out`. There is no final addition if the tree has only
        one rank, or if one child of the root is empty.
        """
        total, _ = self._partials[len(self._nodes) - 1]
        if total is None:
            out.fill(0.0)
        elif total is not out:
            codecs.floats(total, out)
        return out

    def _combine(self, left: _Partial, right: _Partial, *, final: bool) -> _Partial:
        (one, one_owned), (other, other_owned) = left, right
        if one is None or other is None:
            return right if one is None else left
        if final and self._root is not None:
            target = self._root
        elif one_owned is not None:
            target = one_owned
        elif other_owned is not None:
            target = other_owned
        else:
            target = np.empty(one.size, FLOAT)
        scan = codecs.add(one, other, target, checksum=final)
        if final:
            self.scan = scan
        return target, target


def weighted(values: Values, weight: int) -> Values:
    """Return `float32(weight) * values`, with each product rounded once.

    When a model trains in rounds, each worker's contribution is scaled in this way before summing (E5 round-weights).
    """
    return values if weight == 1 else np.multiply(codecs.floats(values), np.float32(weight))


def tree_sum(contributions: Sequence[Values]) -> Flat:
    """Return the sum of one contribution per rank, given in rank order. Tests and reference runs use this function."""
    total = TreeSum(len(contributions))
    for rank, values in enumerate(contributions):
        total.add(rank, values)
    return total.finish(np.empty(contributions[0].size, FLOAT))
