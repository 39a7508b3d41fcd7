"""Lets a handle without a rank continue to read after its model was changed or divided (T13 readers-follow).

Both replace the model with a copy that has another id, and possibly other blocks, parts and groups. The handle keeps
describing the model as it was opened, so the caller's buffers stay valid. Only its reads move to the copy.

The copy includes every update of the old model, and a replica serves it only once it is complete. A read therefore
cannot go back in time when it moves.

A restore also replaces the model, but takes a reader back in time, so it must remain visible. The metadata group
therefore records each model's `origin`: the oldest model from which it descends by changes and divisions alone.
Comparing steps or specs could not tell a division from the load of a checkpoint of the same step.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, TypeVar

import numpy as np

from paramserver.errors import ParameterServerError
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Codec, Encoded, encode
from paramserver.numerics.tables.keys import Distinct
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT
from paramserver.worker.api.model.lost_names import check_kept, lost_names
from paramserver.worker.cluster.catalogue import Description, ModelChanged
from paramserver.worker.concurrency.user_threads import to_its_end
from paramserver.worker.pull.blocks import put_block
from paramserver.worker.pull.destination import Target
from paramserver.worker.pull.parts import Part, Parts
from paramserver.worker.push.engine import Engine
from paramserver.worker.reader import Reader
from paramserver.worker.tables.arrays import keys_of
from paramserver.worker.tables.names import place_of
from paramserver.worker.types.tensors import Tensors

T = TypeVar("T")
Arrived = TypeVar("Arrived", bound=Target)
CHECK_TIMEOUT_S = 5.0
CHECK_PAUSE_S = 0.5
"""The shortest time between two checks for a change. Overload also causes timeouts, and must not get worse."""
_STORAGE = ("_origin", "flat", "whole")
"""The attributes of `Tensors` that do not describe how recent its values are."""


class Following:
    """The reader that serves a handle's reads. `new_reader` creates one for another generation of the model."""

    def __init__(self, opened: Reader, new_reader: Callable[[Description], Reader]) -> None:
        self._checking: asyncio.Task[None] | None = None
        self._opened = opened
        self._new_reader = new_reader
        self._lost: Mapping[str, str] = {}
        self._is_closed = False
        self.reader = opened
        """The reader of the newest generation. Only the event loop replaces it, so other threads read it just once."""
        self.engine: Engine | None = None
        """The handle's engine, if it has one."""

    @property
    def worker(self) -> Engine | None:
        """The engine while it holds a rank. It then selects the versions to read, and the handle does not follow."""
        return None if self.engine is None or self.engine.rank is None else self.engine

    def reader_for(self, names: Collection[str]) -> Reader:
        """Return the reader for these tables or tensors. Raises FailedPrecondition if one was not kept."""
        reader = self.reader
        if self._lost:
            check_kept(names, self._lost, reader.model.spec)
        return reader

    async def read(self, names: Collection[str], attempt: Callable[[Reader], Awaitable[T]]) -> T:
        """Return the result of `attempt`, and repeat it on the next generation if the model has changed."""
        while True:
            try:
                return await attempt(self.reader_for(names))
            except ModelChanged as changed:
                # A worker must not continue, because its script describes the old model.
                if self.worker is not None or self._is_closed:
                    raise
                self._move_to(changed.now)
            except asyncio.CancelledError:
                # Finding a change takes several round trips. If they exceed the caller's timeout, every call would
                # start again and fail, so the search continues without the caller.
                is_idle = self._checking is None or self._checking.done()
                if is_idle and self.worker is None and not self._is_closed:
                    self._checking = asyncio.create_task(self._check_for_change())
                raise

    async def _check_for_change(self) -> None:
        try:
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                await self.reader.catalogue.check_exists(self.reader.model)
        except ModelChanged as changed:
            self._move_to(changed.now)
        except ParameterServerError, TimeoutError:
            pass  # The next read reports a lasting problem itself.
        await asyncio.sleep(CHECK_PAUSE_S)

    def _move_to(self, now: Description) -> None:
        before = self.reader
        if now.model <= before.model.model:
            return  # A concurrent read has moved already.
        # Record the losses first, so that no thread finds the new reader without them.
        self._lost = lost_names(self._opened.model.spec, now.spec)
        self.reader = self._new_reader(now)
        before.close()

    async def pull(self, target: Arrived, part: Part | None, **options: Any) -> Arrived | None:
        """Like `Reader.pull`. `target` and `part` have the layout of the model as it was opened."""
        layout, blocks = self._opened.layout, None if part is None else part.blocks
        if (worker := self.worker) is not None:
            with worker.meter.pulling():
                return await worker.pull(target, blocks=blocks, **options)
        names = tuple(tensor.name for tensor in layout.spec.tensors) if part is None else part.names

        async def attempt(reader: Reader) -> Arrived | None:
            if reader is self._opened or _same_blocks(reader.layout, layout):
                return await reader.pull(target, blocks=blocks, **options)
            # A model that had no tensors still reads one block, which reports the version.
            new_blocks = Parts(reader.layout).of(names).blocks if names else {0}
            arrived = await reader.pull(Tensors(reader.layout, names=names), blocks=new_blocks, **options)
            if arrived is None:
                return None
            await to_its_end(lambda: _rearrange(arrived, target, layout, blocks))
            return target

        return await self.read(names, attempt)

    async def close(self, release: bool) -> None:
        self._is_closed = True
        if self._checking is not None:
            self._checking.cancel()
        self.reader.close()
        if self.engine is not None:
            await self.engine.close(release)


def copied_keys(keys: Mapping[str, Any], tables: Sequence[TableSpec]) -> dict[str, Any]:
    """Return valid keys by table name in arrays that the caller cannot change."""
    return {
        name: own if isinstance(own, Distinct) else keys_of(place_of(name, tables).spec, own).copy()
        for name, own in keys.items()
    }


def _same_blocks(one: Layout, other: Layout) -> bool:
    return (one.spec.tensors, one.spec.block_bytes) == (other.spec.tensors, other.spec.block_bytes)


def _rearrange(arrived: Tensors, target: Target, layout: Layout, blocks: Collection[int] | None) -> None:
    """Store tensors of another layout in `target`, as if these blocks of `layout` had arrived."""
    flat = np.zeros(layout.elements, FLOAT)
    views = layout.unflatten(flat)
    for name, values in arrived.items():
        views[name][...] = values
    # The values were sent in the codec of an encoded target, so encoding them again loses nothing.
    codec = target.flat.codec if isinstance(target.flat, Encoded) else Codec.FP32
    for block in range(layout.blocks) if blocks is None else blocks:
        put_block(block, encode(codec, flat[layout.block_slice(block)]), layout, target.flat, codec)
    for attribute in Tensors.__slots__:
        if attribute not in _STORAGE:
            setattr(target, attribute, getattr(arrived, attribute))
