"""Calls a function at the end of the script's backward pass."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch


class BackwardEnd:
    def __init__(self, ended: Callable[[], None]) -> None:
        self._callback = ended
        self._queued: set[int] = set()
        """The backward passes whose end is awaited."""

    def watch(self) -> None:
        """Called from a hook of the backward pass, any number of times."""
        backward = torch._C._current_graph_task_id()
        if backward != -1 and backward not in self._queued:
            self._queued.add(backward)
            torch.autograd.Variable._execution_engine.queue_callback(lambda: self._ended(backward))

    def _ended(self, backward: int) -> None:
        self._queued.discard(backward)
        outer = torch._C._current_autograd_node()
        if outer is None:
            self._callback()
            return

        # Reentrant activation checkpointing runs a backward pass inside a node of the script's pass.
        def resumed(_: Any) -> None:
            hook.remove()
            self.watch()

        following = next((node for node, _ in outer.next_functions if node is not None), None)
        if following is not None:
            hook = following.register_prehook(resumed)
