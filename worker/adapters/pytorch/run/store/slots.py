"""Keeps copies of this rank's share in the launcher's memory, and finds them after a restart (J13 local-copies).

Each rank has two *slots*, which it fills in turn. An upload reads from a slot too. A slot is a file with two
`places`: one for this rank's share, and one for the mirror of the same copy from the previous machine.

Mirrors are sent over the run's gloo group. Copying a second share from DDP's replicas would need no network, but would
double the pause and would not cover FSDP2. Parity across machines would make a restore read from every machine.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import mmap
import os
import re
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Any

import numpy as np
import torch

from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup
from paramserver.worker.adapters.pytorch.run.state.capture import Captured
from paramserver.worker.adapters.pytorch.run.store.places import START, Place, Transfer
from paramserver.worker.environment import LOCAL_RANK, MEMORY
from paramserver.worker.publish.contents import Bytes
from paramserver.worker.publish.runs.manifest import Manifest
from paramserver.worker.publish.runs.reader import Blobs, RunReader

SLOTS = 2
_ROOM = 1 << 20
"""Shares grow a little from version to version, for example with a list of losses."""
_GROUPS, _OWN_GROUPS = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")
_noting = threading.Lock()


def _paths() -> list[str]:
    return [one for one in os.environ.get(MEMORY, "").split(",") if one]


def leave_note(run: str, text: str | None) -> None:
    """Set or remove the line that the launcher prints about this run when it exits."""
    if int(os.environ.get(LOCAL_RANK, 0)):
        return
    with _noting, contextlib.suppress(OSError, IndexError, ValueError):
        notes = json.loads((path := Path(_paths()[0])).read_text() or "{}") | {run: text}
        path.write_text(json.dumps({name: one for name, one in notes.items() if one}))


def available_bytes() -> int:
    """Return how much more memory this machine and this process's control groups can provide."""
    found = [1024 * int(re.findall(r"MemAvailable:\s+(\d+)", Path("/proc/meminfo").read_text())[0])]
    for version_1, place in re.findall(r"(?m)^\d+:(?:|[^:]*\b(memory)\b[^:]*):/(.*)$", _OWN_GROUPS.read_text()):
        own = _GROUPS / version_1 / place
        total, *names = ("total_", "limit_in_bytes", "usage_in_bytes") if version_1 else ("", "max", "current")
        for group in (own, *own.parents):
            with contextlib.suppress(OSError, ValueError):
                cache = re.findall(rf"(?m)^{total}(?:in)?active_file (\d+)", (group / "memory.stat").read_text())
                most, now = (int((group / f"memory.{name}").read_text()) for name in names)
                found.append(most - now + sum(map(int, cache)))
    return min(found)


class Buffer:
    """Host memory for a share: a part of the file `descriptor`, or private memory if that is -1."""

    def __init__(self, descriptor: int = -1) -> None:
        self.descriptor = descriptor
        self._tensor = torch.empty(0, dtype=torch.uint8, device="cpu")
        self.locked: torch.device | None = None
        """The GPU for which the memory is page-locked. Without one, the host waits for each copy from a GPU."""
        self._turn, self._is_new = threading.Lock(), False

    def memory(self, size: int, gpu: torch.device | None) -> torch.Tensor:
        """Return `size` bytes, which are page-locked if they receive copies from `gpu`.

        Only the training thread may pass `gpu`. Locking on another thread would break a CUDA graph's capture.
        """
        with self._turn:
            if size > len(self._tensor):
                self._release()
                self._tensor, self._is_new = self._allocate(size + _ROOM, gpu), True
            if gpu is not None and self._is_new:
                self._is_new = False
                self._lock(self._tensor, gpu)
            return self._tensor[:size]

    def _allocate(self, size: int, gpu: torch.device | None) -> torch.Tensor:
        shared = self.descriptor >= 0
        if shared:
            os.posix_fallocate(self.descriptor, 0, START + size)  # Touching a page without room would be SIGBUS.
        # A fork would copy private memory that is page-locked, or detach it from the GPU.
        flags = (mmap.MAP_SHARED if shared or gpu else mmap.MAP_PRIVATE) | getattr(mmap, "MAP_POPULATE", 0)
        return torch.frombuffer(mmap.mmap(self.descriptor, size, flags, offset=START * shared), dtype=torch.uint8)

    def _lock(self, tensor: torch.Tensor, gpu: torch.device) -> None:
        # PyTorch's own page-locked memory cannot be shared, and its size is rounded up to a power of two.
        with torch.cuda.device(gpu), contextlib.suppress(AttributeError, AssertionError, RuntimeError):
            if int(torch.cuda.cudart().cudaHostRegister(tensor.data_ptr(), len(tensor), 1)):
                torch.zeros(1, device=gpu)  # CUDA reports the failure once more, from the next kernel.
            else:
                self.locked = gpu

    def _release(self) -> None:
        if self.locked is not None:
            with torch.cuda.device(self.locked):
                torch.cuda.cudart().cudaHostUnregister(self._tensor.data_ptr())
        self._tensor, self.locked = torch.empty(0, dtype=torch.uint8, device="cpu"), None

    def close(self) -> None:
        with self._turn:
            self._release()


class Slots:
    """This rank's slots. Only one run at a time can have them."""

    def __init__(self) -> None:
        """Raises OSError if the launcher provides no slots, or if another run has them."""
        self._files = contextlib.ExitStack()
        with contextlib.ExitStack() as stack:
            self._machine = [stack.enter_context(open(one, "r+b", buffering=0)).fileno() for one in _paths()[1:]]
            first = SLOTS * int(os.environ.get(LOCAL_RANK, 0))
            self.buffers = [Buffer(one) for one in self._machine[first : first + SLOTS]]
            if not self.buffers:
                raise FileNotFoundError
            fcntl.flock(self.buffers[0].descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            stack.callback(fcntl.flock, self.buffers[0].descriptor, fcntl.LOCK_UN)  # Forked loaders share the lock.
            self._files = stack.pop_all()
        self._own = [Place(one.descriptor) for one in self.buffers]
        self._mirrors, self.workers = [one.mirror() for one in self._own], len(self._machine) // SLOTS
        self.newest = 0
        """The slot with the newest copy that is complete on all ranks."""
        self.uploading: int | None = None
        self.share_bytes = 0
        """The size of this rank's share in the copy that `find` has opened."""
        self.background_s: float | None = 0.0
        """How long it took to receive the last copy, check it and send it, or None until that has ended."""
        self.hurried = self.abandoned = False
        """Whether this rank is to stop sending the last copy, and whether its mirror of that copy is incomplete."""
        self._background: list[threading.Thread] = []

    def has_room(self, size: int) -> bool:
        needed = sum(max(0, size - 512 * os.fstat(one).st_blocks) for one in self._machine)
        return needed <= _ROOM or needed < 0.8 * available_bytes()

    def next(self) -> int:
        """Empty a slot, and return its index. The other slot has a complete copy, or is being uploaded."""
        self.join()
        self.newest = 1 - (self.newest if self.uploading is None else self.uploading)
        self._own[self.newest].write_header()
        self.background_s = 0.0
        return self.newest

    def prepare(self, size: int) -> None:
        """Reserve both slots in the background, because the first write to a page is slow."""
        self._start(lambda: [one.memory(size, None) for one in self.buffers if not one.locked])

    def seal(self, share: Captured, record: Callable[[], Mapping[str, Any]], group: TorchGroup, distance: int) -> None:
        """Complete the newest slot in the background. `record` may wait for the next step.

        Also send it to the rank that is `distance` ranks ahead, unless that is 0. All ranks must call this together.
        """
        own, size, self.background_s = self._own[self.newest], share.data.size, None
        ahead, behind = _neighbors(group, distance)
        mirror = Transfer(group, own, ahead, own.mirror(), behind) if distance else None

        def write() -> None:
            text = json.dumps(record()).encode()
            if os.pwrite(own.descriptor, text, START + size) == len(text):
                own.write_header(size, len(text))

        def send() -> None:
            began = time.monotonic()
            try:
                share.wait()  # This counts, because the transfer from a GPU delays the next step's kernels.
                writer = self._start(write) if share.is_finite() else None
                received = mirror.shares(size, lambda: self.hurried) if mirror else None
                self.abandoned = received is None
            finally:
                self.background_s = time.monotonic() - began
            if writer:
                writer.join()
            if mirror:
                mirror.records(received)

        self._start(send)

    def _start(self, work: Callable[[], object]) -> threading.Thread:
        def run() -> None:
            # The next copy reports a lack of memory, and the next vote reports that a rank has exited.
            with contextlib.suppress(OSError, RuntimeError):
                work()

        (thread := threading.Thread(target=run, name="paramserver-run-slots", daemon=True)).start()
        self._background.append(thread)
        return thread

    def join(self) -> None:
        while self._background:
            self._background.pop().join()

    def find(self, group: TorchGroup, distance: int, usable: Callable[[Mapping[str, Any]], bool]) -> SlotReader | None:
        """Open the newest usable copy of which every share exists. All ranks must call this together.

        A rank that lacks its share fetches the mirror from the rank that is `distance` ranks ahead.
        """
        ahead, behind = _neighbors(group, distance)
        records = {one: record for one in (*self._own, *self._mirrors) if (record := one.record()) and usable(record)}
        own, mirrored = (
            {one["key"]: at for at, place in enumerate(places) if (one := records.get(place)) and one["rank"] == rank}
            for places, rank in ((self._own, [group.index, group.size]), (self._mirrors, [behind, group.size]))
        )
        suspect = {one["key"] for one in records.values() if one["on_trial"]}
        size = max((one["size"] for one in records.values()), default=0)
        reports = group.collect(lambda: (set(own), set(mirrored), suspect, size))
        held, spare, suspects, sizes = zip(*reports, strict=True)
        existing = (one | spare[(rank + distance) % group.size] for rank, one in enumerate(held))
        if not (complete := set.intersection(*existing).difference(*suspects)):
            return None
        key = max(complete)
        self.newest = own.get(key, mirrored.get(key, 0))
        place = self._own[self.newest]
        if any(key not in one for one in held):
            if not all(group.collect(lambda: key in own or self.has_room(max(sizes)))):
                return None
            source = None if key in held[behind] else self._mirrors[mirrored[key]]
            fetch = Transfer(group, source, behind, None if key in own else place, ahead)
            fetch.records(fetch.shares(source.read_header()[0] if source else 0))
            if not all(group.collect(lambda: (place.record() or {}).get("key") == key)):
                return None
        same = {at: one for at in self._machine if (one := Place(at).record()) and one["key"] == key}
        following = group.collect(lambda: same[place.descriptor]["following"])
        self.share_bytes = same[place.descriptor]["size"]
        self.mark(on_trial=True)
        return SlotReader(same, following, group)

    def mark(self, *, on_trial: bool) -> None:
        """While a copy is on trial, no restart uses this rank's copies, because it may have caused the failure."""
        for one in (*self._own, *self._mirrors):
            one.mark(on_trial=on_trial)

    def close(self, *, free: bool = False) -> None:
        self.join()
        for one in self.buffers:
            one.close()
            if free:
                os.ftruncate(one.descriptor, 0)
        self._files.close()


def _neighbors(group: TorchGroup, distance: int) -> tuple[int, int]:
    return (group.index + distance) % group.size, (group.index - distance) % group.size


class SlotReader(RunReader):
    """Reads the shares of this machine from its slots. `exchange` gets the blocks of other machines."""

    relays = False

    def __init__(self, records: Mapping[int, Mapping[str, Any]], following: list[Any], group: TorchGroup) -> None:
        self._group, self._blocks, self._own = group, dict[int, Bytes](), range(0)
        for descriptor, record in records.items():
            self.manifest = Manifest.of(record["manifest"])
            if size := record["size"]:
                data = np.frombuffer(mmap.mmap(descriptor, size, offset=START, access=mmap.ACCESS_COPY), np.uint8)
                self._blocks.update(enumerate(data.reshape(-1, self.manifest.block_bytes), record["first"]))
            if record["rank"][0] == group.index:
                self._own = range(record["first"], record["first"] + size // self.manifest.block_bytes)
        if all(one is not None for one in following):
            self.manifest.position["following"] = following
        described = Blobs(self.manifest, (key for objects in self.manifest.objects for key in objects.values()))
        self.exchange(described)
        described.fill({block: self._blocks[block] for block in described.missing})
        self._described = described

    async def blocks(self, blocks: Sequence[int]) -> dict[int, Bytes]:
        return {block: self._blocks[block] for block in blocks}

    async def descriptions(self, keys: Iterable[str]) -> dict[str, Any]:
        return {key: plain_data.loads(self._described[key].tobytes()) for key in keys}

    def exchange(self, blobs: Blobs) -> None:
        """Send each piece from its slot straight into the memory of the rank that needs it."""
        group, nothing = self._group, np.empty(0, np.uint8)
        remote = {block: blobs.missing.pop(block) for block in sorted(blobs.missing.keys() - self._blocks.keys())}
        asked = [(block, within, target.size) for block, pieces in remote.items() for within, target in pieces]
        reports = group.collect(lambda: (self._own.start, self._own.stop, asked))
        for distance in range(1, group.size):
            ahead, behind = _neighbors(group, distance)
            sources = (self._blocks[block][at : at + n] for block, at, n in reports[ahead][2] if block in self._own)
            targets = (one for block in range(*reports[behind][:2]) for _, one in remote.get(block, ()))
            for source, target in zip_longest(sources, targets, fillvalue=nothing):
                group.swap(torch.from_numpy(source), ahead, torch.from_numpy(target), behind)
