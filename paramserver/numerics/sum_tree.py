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


@dataclass(slots=True)
class _Partial:
    """The sum of a subtree.

    `values` is None if all contributions in the subtree were empty. `owned` is the same array as `values` if later
    additions may overwrite it, and None if the array is a rank's contribution.
    """

    values: Values | None
    owned: Flat | None = None


class TreeSum:
    """The sum of one block while its contributions arrive. Only one thread at a time may use an instance.

    It holds at most ceil(ranks / 2) contributions, and at most as many partial sums.
    """

    __slots__ = ("_nodes", "_partials", "_root", "scan")

    def __init__(self, ranks: int) -> None:
        self._nodes = tree(ranks)
        self._partials: dict[int, _Partial] = {}
        self._root: Flat | None = None
        self.scan = codecs.Scan()
        """The largest magnitude and the checksum of the complete sum, if the last addition computed them."""

    def add(self, rank: int, values: Values | None, out: Flat | None = None) -> bool:
        """Add a rank's contribution, or None for an empty one. Return True once all ranks have contributed.

        If `out` is given, the final addition writes directly to it, which saves a copy. The caller must filter out
        duplicates, because a second contribution from the same rank raises ValueError.
        """
        if out is not None:
            self._root = out
        node = rank
        if not 0 <= rank < self._leaves() or self._covered(rank):
            raise ValueError(f"rank {rank} is unknown or has contributed")
        partial = _Partial(values)
        while (parent := self._nodes[node].parent) >= 0:
            left, right = self._nodes[parent].left, self._nodes[parent].right
            other = self._partials.pop(right if node == left else left, None)
            if other is None:
                break
            pair = (partial, other) if node == left else (other, partial)
            partial = self._combine(*pair, final=self._nodes[parent].parent < 0)
            node = parent
        self._partials[node] = partial
        return self.complete

    @property
    def complete(self) -> bool:
        return len(self._nodes) - 1 in self._partials

    @property
    def empty(self) -> bool:
        """Whether the sum is complete and every contribution was empty."""
        root = self._partials.get(len(self._nodes) - 1)
        return root is not None and root.values is None

    def finish(self, out: Flat) -> Flat:
        """Write the complete sum to `out` and return `out`.

        Nothing is copied if the final addition already wrote to `out`. There is no final addition if the tree has only
        one rank, or if one child of the root is empty.
        """
        root = self._partials[len(self._nodes) - 1]
        if root.values is None:
            out.fill(0.0)
        elif root.values is not out:
            codecs.floats(root.values, out)
        return out

    def _combine(self, left: _Partial, right: _Partial, *, final: bool) -> _Partial:
        if left.values is None:
            return right
        if right.values is None:
            return left
        if final and self._root is not None:
            target = self._root
        elif left.owned is not None:
            target = left.owned
        elif right.owned is not None:
            target = right.owned
        else:
            target = np.empty(left.values.size, FLOAT)
        scan = codecs.add(left.values, right.values, target, checksum=final)
        if final:
            self.scan = scan
        return _Partial(target, owned=target)

    def _leaves(self) -> int:
        return (len(self._nodes) + 1) // 2

    def _covered(self, rank: int) -> bool:
        node = rank
        while node >= 0:
            if node in self._partials:
                return True
            node = self._nodes[node].parent
        return False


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
