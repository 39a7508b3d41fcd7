"""Reads and restores the state of what `track()` is given: objects, data loaders and random number generators."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch

from paramserver.worker.errors import FailedPrecondition, InvalidArgument


class Tracked:
    """An object with `state_dict` and `load_state_dict`, or a random number generator."""

    def __init__(self, name: str, target: Any) -> None:
        """Raises InvalidArgument for anything else."""
        self.name = name
        self.target = target
        self.get: Callable[[], Any]
        self.set: Callable[[Any], object]
        self.is_source = True
        """Whether it advances before the forward pass, as a source of batches does, instead of after the step."""
        if isinstance(target, torch.Generator):
            self.get, self.set = target.get_state, target.set_state
        elif isinstance(target, np.random.Generator):
            self.get = lambda: target.bit_generator.state
            self.set = lambda state: setattr(target.bit_generator, "state", state)
        elif isinstance(target, random.Random):
            self.get, self.set = target.getstate, target.setstate
        elif callable(getattr(target, "state_dict", None)) and callable(getattr(target, "load_state_dict", None)):
            self.get, self.set = target.state_dict, target.load_state_dict
            self.is_source = "loader" in name or hasattr(target, "__next__") or hasattr(target, "__iter__")
        else:
            loader = isinstance(target, torch.utils.data.DataLoader)
            raise InvalidArgument(
                f"track({name}=...): a {type(target).__name__} has no state_dict() and load_state_dict()",
                "use torchdata.stateful_dataloader.StatefulDataLoader, which takes the same arguments"
                if loader
                else "",
            )


class TrackedLoader(Tracked):
    """A `StatefulDataLoader`. Its iterators report each fetch, because a step begins just before its first batch."""

    def __init__(self, name: str, loader: Any, fetch: Callable[[TrackedLoader, Iterator[Any]], Any]) -> None:
        """`fetch(self, iterator)` is called in place of `next(iterator)`."""
        super().__init__(name, loader)
        self.get, self.set = self._state, self._restore
        self.passes = 0
        """How many passes over the data have begun."""
        self.position = 0
        """How many batches the current pass has yielded, also before a restart."""
        self.carries = False
        """Whether a step has ever continued past the end of a pass."""
        self.counts_from_0 = False
        """Whether the script may take the middle of a resumed pass for its beginning."""
        self._restored: dict[str, Any] | None = None
        """The state from which the next pass continues."""
        self._kind = kind = type(loader)

        def iterate(_: Any) -> Iterator[Any]:
            return _Batches(self._begin_pass(), lambda iterator: fetch(self, iterator))

        # `for` looks `__iter__` up on the class, so the loader gets a subclass of its own.
        loader.__class__ = type(kind.__name__, (kind,), {"__iter__": iterate, "__module__": kind.__module__})

    def close(self) -> None:
        self.target.__class__ = self._kind

    def check_iterator(self) -> None:
        """Raises FailedPrecondition if batches come from an iterator that a restart could not restore."""
        if not self.passes and getattr(self.target, "_iterator", None) is not None:
            raise FailedPrecondition(f"iter({self.name}) was called before track()", "call track() first")

    @property
    def epoch(self) -> int | None:
        """The epoch of a `DistributedSampler`, which is not part of the loader's state."""
        samplers = (self.target.sampler, self.target.batch_sampler, getattr(self.target.batch_sampler, "sampler", None))
        epochs = (getattr(sampler, "epoch", None) for sampler in samplers)
        return next((epoch for epoch in epochs if isinstance(epoch, int)), None)

    def _state(self) -> dict[str, Any] | None:
        if self._restored is not None or not self.passes:
            return self._restored  # asking the loader would start a pass
        return {
            "state": self.target.state_dict(),
            "epoch": self.epoch,
            "passes": self.passes,
            "position": self.position,
            "carries": self.carries,
        }

    def _restore(self, state: dict[str, Any] | None) -> None:
        self._restored = state
        if state is not None:
            self.passes, self.position, self.carries = state["passes"], state["position"], state["carries"]
            self.target.load_state_dict(state["state"])

    def enumerate(self) -> Iterator[tuple[int, Any]]:
        batches = iter(self.target)
        self.counts_from_0 = False
        return enumerate(batches, self.position)

    def ended_within_step(self) -> None:
        """A pass has ended with gradients that no step has used. Raises FailedPrecondition if a restart may be why."""
        if self.counts_from_0 and not self.carries:
            raise FailedPrecondition(
                f"the resumed epoch of {self.name} ended with accumulated gradients and no step(); enumerate() counts "
                "from 0 after a restart, so a test such as `i + 1 == len(loader)` misses the last batch",
                "write the loop as `for i, batch in optimizer.enumerate(loader)`",
            )
        self.carries = True

    def _new_pass(self) -> Iterator[Any]:
        self.passes, self.position, self.counts_from_0 = self.passes + 1, 0, False
        return self._kind.__iter__(self.target)

    def _begin_pass(self) -> Iterator[Any]:
        restored = self._restored
        if restored is None:
            return self._new_pass()
        if restored["epoch"] != self.epoch:
            raise FailedPrecondition(
                f"{self.name} resumes in epoch {restored['epoch']}, but the script has set epoch {self.epoch}",
                "write the loop as `for epoch in optimizer.epochs(n)`, which starts at the right epoch",
            )
        self._restored = None
        if restored["state"].get("_iterator_finished"):
            return self._new_pass()
        self.counts_from_0 = self.position > 0
        before = random_state()  # the original run did not create an iterator at this point
        try:
            return self._kind.__iter__(self.target)
        finally:
            set_random_state(before)


class _Batches:
    def __init__(self, iterator: Iterator[Any], fetch: Callable[[Iterator[Any]], Any]) -> None:
        self._iterator: Any = iterator
        self._fetch = fetch

    def __iter__(self) -> _Batches:
        return self

    def __next__(self) -> Any:
        return self._fetch(self._iterator)

    def __len__(self) -> int:
        return len(self._iterator)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._iterator, name)


def random_state() -> dict[str, Any]:
    """The state of the global generators of Python, NumPy and PyTorch, and of the current CUDA device."""
    version, words, gauss = random.getstate()
    return {
        "python": (version, np.array(words, np.uint32), gauss),
        "numpy": np.random.get_state(legacy=False),
        "torch": torch.get_rng_state(),
        "cuda": torch.cuda.get_rng_state() if torch.cuda.is_initialized() else None,
    }


def set_random_state(state: dict[str, Any]) -> None:
    version, words, gauss = state["python"]
    random.setstate((version, tuple(words.tolist()), gauss))
    np.random.set_state(state["numpy"])
    torch.set_rng_state(state["torch"])
    if state["cuda"] is not None and torch.cuda.is_available():
        torch.cuda.set_rng_state(state["cuda"])
