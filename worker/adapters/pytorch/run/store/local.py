"""Decides which memory receives a copy of the state, and which local copy a restart may use (J13 local-copies)."""

from __future__ import annotations

import contextlib
import itertools
import logging
import resource
import time
from collections.abc import Callable, Mapping
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup
from paramserver.worker.adapters.pytorch.run.state.capture import Captured
from paramserver.worker.adapters.pytorch.run.store.places import MIRROR_START
from paramserver.worker.adapters.pytorch.run.store.slots import Buffer, SlotReader, Slots
from paramserver.worker.publish.runs.manifest import Manifest

log = logging.getLogger("paramserver")


class LocalCopies:
    """The memory for this rank's share: the launcher's two slots if all ranks have them, and else a private buffer.

    All ranks must create it together, and call `find`, `memory` and `seal` together.

    Args:
        job: Identifies this start of the job. Its versions have this value in their position.
        lineage: `Store.lineage`.
        durable: The newest durable version, if there is one.
    """

    def __init__(
        self, group: TorchGroup, name: str, job: str, lineage: str, durable: Manifest | None, *, wanted: bool
    ) -> None:
        self._group, self._name, self._step = group, name, durable.step if durable else 0
        self.origin = {"job": job, "lineage": lineage, "base": durable.position.get("job") if durable else None}
        self._private, self._reserved, self._on_trial, self._numbers = Buffer(), 0, False, itertools.count()
        self.reserve_s = 0.0
        """How long the last copy waited for new memory, which later copies do not need."""
        self.slots: Slots | None = None
        with contextlib.suppress(OSError):
            self.slots = Slots() if wanted else None
        if not all(workers := group.collect(lambda: self.slots.workers if self.slots else 0)):
            self.close()
        self._distance = max(workers) if max(workers) < group.size else 0
        """How many ranks ahead this rank's mirror is, which is on the next machine. 0 means that there is none."""

    def find(self) -> SlotReader | None:
        """Open the newest local copy that continues the newest durable version."""

        def usable(record: Mapping[str, Any]) -> bool:
            # If a third job has stored a version meanwhile, the copy belongs to a branch that the run has left.
            continues = self.origin["base"] in (record["job"], record["base"])
            return continues and record["lineage"] == self.origin["lineage"] and record["manifest"]["step"] > self._step

        reader = self.slots.find(self._group, self._distance, usable) if self.slots else None
        self._on_trial = reader is not None
        return reader

    def prepare(self) -> None:
        """Map the slots that an earlier process has filled, so that the first copy does not wait for that."""
        if self.slots is not None and (size := self.slots.share_bytes):
            self.slots.prepare(size)

    def step_ended(self) -> None:
        if self._on_trial and self.slots is not None:
            self._on_trial = False
            self.slots.mark(on_trial=False)

    @property
    def background_s(self) -> float | None:
        return self.slots.background_s if self.slots else 0.0

    def wait(self, *, abandon: bool = False) -> None:
        """Wait for the last copy and its mirror, before a capture. All ranks together may `abandon` the mirrors."""
        if (slots := self.slots) is not None:
            slots.hurried |= abandon
            slots.join()
            if abandon and self._distance and any(self._group.collect(lambda: slots.abandoned)):
                slots.newest, slots.abandoned = 1 - slots.newest, False  # Only the copy before it has all mirrors.

    def memory(self, size: int, largest: int, gpu: torch.device | None) -> torch.Tensor | None:
        """Return memory for the next copy, or None if it has run out while an upload still reads from it."""
        began = time.monotonic()
        found = self._memory(size, largest, gpu)
        self.reserve_s = time.monotonic() - began
        return found

    def _memory(self, size: int, largest: int, gpu: torch.device | None) -> torch.Tensor | None:
        if (slots := self.slots) is None:
            return self._private.memory(size, gpu)
        buffer = slots.buffers[slots.next()]

        def reserve() -> bool:
            with contextlib.suppress(OSError):
                return slots.has_room(largest) and buffer.memory(size, gpu) is not None
            return False

        if largest > self._reserved:
            if not all(self._group.collect(reserve)):
                if slots.uploading is not None:
                    return None
                if self._group.leads:
                    message = "run %r has no memory for two local copies of %d MB per rank, so it makes none"
                    log.warning(message, self._name, largest // 10**6)
                self.slots = None
                slots.close(free=True)
                return self._private.memory(size, gpu)
            allowed = not 0 <= resource.getrlimit(resource.RLIMIT_FSIZE)[0] < 2 * MIRROR_START
            if self._distance and not all(self._group.collect(lambda: allowed and slots.has_room(2 * largest))):
                self._distance = 0
                if self._group.leads:
                    message = "run %r needs memory for four copies of %d MB per rank, and `ulimit -f unlimited`; "
                    message += "after a lost machine, it will therefore resume from its last durable version"
                    log.warning(message, self._name, largest // 10**6)
            self._reserved = largest
            slots.prepare(size)
        return buffer.memory(size, gpu)

    def seal(self, share: Captured, manifest: Manifest, following: Callable[[], Any] | None, hurried: bool) -> None:
        """Make the last copy usable after a restart, and send it to the next machine unless the job is `hurried`."""
        if self.slots is None:
            return
        rank, first = (self._group.index, self._group.size), share.division.blocks[self._group.index].start
        position, number = dict(manifest.position), next(self._numbers)  # An upload adds to the position.

        def record() -> dict[str, Any]:
            fields = {name: getattr(manifest, name) for name in manifest.__slots__} | {"position": position}
            return self.origin | {
                "manifest": fields,
                "number": number,
                "rank": rank,
                "first": first,
                "following": following and following(),
            }

        self.slots.hurried = hurried
        self.slots.seal(share, record, self._group, self._distance)

    def set_uploading(self, uploading: bool) -> None:
        """Protect the last copy from being overwritten, or end that."""
        if self.slots is not None:
            self.slots.uploading = self.slots.newest if uploading else None

    def close(self) -> None:
        slots, self.slots = self.slots, None
        if slots is not None:
            slots.close()
        self._private.close()
