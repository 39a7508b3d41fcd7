"""Reads one version of a block for a pull, on any replica (R1 versioned-pulls).

A read of an exact version returns that version, waits for it, or fails with GONE. For example, a block at version 7
returns versions 6 and 7, waits for version 8, and rejects version 5 unless it is pinned for a checkpoint. A read of a
minimum version returns committed state that is at least that new.

The number of waiting reads is limited, and callers enforce their own deadlines. This code runs on the event loop and
never changes a shard.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from dataclasses import replace

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.numerics.codecs import Codec
from paramserver.server.shard.machine.encodings import Encodings
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.state import BlockVersion, PinnedBlock, Shard
from paramserver.server.shard.options import LeaderOptions

SERVED_KEPT = 8
"""The number of recent versions per block whose pulls are counted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockRead:
    """A request for one block. Exactly one of `version` (an exact version) and `min_version` must be given."""

    model: int
    generation: int
    placement_epoch: int
    block: int
    version: int | None = None
    min_version: int | None = None
    part: int = 0
    """0 for the weights, or n for the optimizer's n-th array. An optimizer array can be read only from a pinned
    version, or with `current=True`.
    """
    min_clocks: tuple[int, ...] = ()
    """For an asynchronous model, the number of each rank's pushes that the block must contain."""
    pin: int = 0
    """For an asynchronous model, selects a pinned version by the number that identifies its pin."""
    current: bool = False
    """If true, read `part` and the optimizer's scalars without a pin. This works only while `version` is the block's
    current version.
    """


@dataclass(frozen=True, slots=True)
class Value:
    """One version of a block. `payload` and `crc` describe its fp32 bytes. `scalars` is optimizer state."""

    version: int
    encodings: Encodings
    scalars: tuple[float, ...] = ()
    exact: bool = False
    """True if the block holds buffers (untrained state), which are always sent as fp32."""
    records: bool = False
    """True if the version is pinned and the shard also stores the state that the ranks save at each step."""
    clocks: tuple[int, ...] = ()

    @property
    def payload(self) -> memoryview:
        return self.encodings.make(Codec.FP32).payload

    @property
    def crc(self) -> int:
        return self.encodings.make(Codec.FP32).crc


class Waiter:
    """A read whose version has not arrived yet.

    `wake` is called once when the version may be available, and the caller must then read again. `behind` is the number
    of missing updates.
    """

    __slots__ = ("_reads", "behind", "key", "version", "wake")

    def __init__(
        self, reads: ShardReads, key: tuple[int, int], version: int, behind: int, wake: Callable[[], None]
    ) -> None:
        self._reads = reads
        self.behind = behind
        self.key = key
        self.version = version
        self.wake = wake

    def cancel(self) -> None:
        """Stop waiting. It is safe to call this after `wake`."""
        self._reads.forget(self)


class ShardReads:
    def __init__(self, machine: ShardMachine, options: LeaderOptions) -> None:
        self._machine = machine
        self._options = options
        self._waiters: dict[tuple[int, int], list[Waiter]] = {}
        self.waiting = 0
        self._served: dict[tuple[int, int], dict[int, int]] = {}
        """The number of pulls served for each recent version, by (model, block)."""

    def served_since(self, model: int, block: int, version: int) -> str:
        """Describe, for an alarm, which versions of the block after `version` were served."""
        pulls = {at: count for at, count in self._served.get((model, block), {}).items() if at > version}
        if not pulls:
            return "this replica has served no later version"
        return f"this replica has since served {sum(pulls.values())} pulls with versions {min(pulls)} to {max(pulls)}"

    def note_served(self, model: int, block: int, version: int) -> None:
        pulls = self._served.setdefault((model, block), {})
        pulls[version] = pulls.get(version, 0) + 1
        if len(pulls) > SERVED_KEPT:
            del pulls[min(pulls)]

    def read(self, want: BlockRead, wake: Callable[[], None], *, certain: bool = False) -> Value | Waiter:
        """Return the value, or a waiter if its version has not arrived. Raises `Refusal`.

        `certain` is true on the leader. If the leader does not know a model, the model does not exist. A follower may
        simply not have received the model yet.
        """
        if (want.version is None) == (want.min_version is None):
            raise invalid("want", "version or min_version", "both or none")
        shard, index = self._find(want, certain=certain)
        found = self._read(shard, index, want, wake)
        if isinstance(found, Value) and shard.info.layout.holds_buffers(want.block):
            return replace(found, exact=True)
        return found

    def _read(self, shard: Shard, index: int, want: BlockRead, wake: Callable[[], None]) -> Value | Waiter:
        block = shard.block_versions[index]
        if (block.clocks and want.version is None) or want.min_clocks or want.pin:
            return self._read_asynchronous(shard, index, want, wake)
        if want.current and want.version is not None:
            return self._read_current(shard, index, want, want.version, wake)
        if want.version is not None and (pinned := _pinned(shard, index, want)) is not None:
            return pinned
        if want.part:
            if want.version is None or shard.info.steps.pin is None or shard.info.steps.pin.step != want.version:
                raise _not_pinned(want, block.version)
        elif want.version is not None and want.version <= block.version:
            kept = block.encodings_at(want.version)
            if kept is None:
                raise Refusal(
                    Reason.GONE,
                    f"block {want.block}: version {want.version} is no longer kept; "
                    f"the current version is {block.version}",
                    field="version",
                    expected=f"{max(block.version - 1, 0)} or later",
                    received=str(want.version),
                    version=block.version,
                )
            self.note_served(want.model, want.block, want.version)
            return Value(want.version, kept)
        if want.min_version is not None and want.min_version <= block.version and block.encodings is not None:
            self.note_served(want.model, want.block, block.version)
            return Value(block.version, block.encodings)
        return self._wait(
            want, want.version if want.version is not None else want.min_version or 0, block.version, wake
        )

    def _read_current(
        self, shard: Shard, index: int, want: BlockRead, version: int, wake: Callable[[], None]
    ) -> Value | Waiter:
        """Read the current version with its optimizer state, without a pin.

        The next update overwrites the optimizer's arrays. Normally that update cannot happen during the read, because
        it needs the reader's own gradient. An elastic model, however, may have dropped the reader and continued. The
        reader therefore verifies its copy with a digest (S20 checked-copies).
        """
        _check_part(shard, index, want.part)
        block, private = shard.block_versions[index], shard.private[index]
        if block.version < version:
            return self._wait(want, version, block.version, wake)
        if block.version > version or block.encodings is None:
            message = f"block {want.block}: the optimizer's state of version {version} is no longer kept"
            raise Refusal(Reason.GONE, message, field="version", received=str(version), version=block.version)
        if not want.part:
            return Value(version, block.encodings, private.scalars)
        array = private.slots[want.part - 1].copy()
        return Value(version, Encodings(array, crc32c(array.data.cast("B"))))

    def _read_asynchronous(self, shard: Shard, index: int, want: BlockRead, wake: Callable[[], None]) -> Value | Waiter:
        block = shard.block_versions[index]
        if not block.clocks or len(want.min_clocks) not in (0, len(block.clocks)):
            raise invalid("min_clocks", "one per rank of an asynchronous model", f"{len(want.min_clocks)}, or a pin")
        if want.min_version is None:
            raise invalid("version", "min_version together with min_clocks or pin", want.version)
        if want.pin:
            _check_part(shard, index, want.part)
            before, kept, after = shard.info.steps.pin, shard.kept[index], shard.info.steps.pin
            if before is None or before != after or before.number != want.pin or kept is None:
                raise Refusal(Reason.GONE, f"block {want.block}: this replica does not have pin {want.pin}")
            return _part_of(shard, kept, want.part)
        if not has_reached(block, want.min_version, want.min_clocks) or block.encodings is None:
            return self._wait(want, max(want.min_version, block.version + 1), block.version, wake)
        self.note_served(want.model, want.block, block.version)
        return Value(block.version, block.encodings, clocks=block.clocks)

    def _find(self, want: BlockRead, *, certain: bool) -> tuple[Shard, int]:
        shard = self._machine.shards.get(want.model)
        if shard is None or shard.info.create.generation != want.generation:
            if not certain and not self._machine.deleted.has(want.model):
                raise Refusal(Reason.NOT_READY, f"this replica does not know model {want.model} yet", field="model")
            raise unknown_model(0, want.model, want.generation)
        info = shard.info
        if want.placement_epoch != info.create.placement_epoch:
            if want.placement_epoch > info.create.placement_epoch and not certain:
                raise Refusal(
                    Reason.NOT_READY,
                    "this replica is behind that placement",
                    field="placement_epoch",
                    received=str(want.placement_epoch),
                    epoch=info.create.placement_epoch,
                )
            raise stale_epoch(info.create.placement_epoch, want.placement_epoch)
        index = info.index_of(want.block)
        if index is None:
            raise info.not_here("blocks", want.block)
        if not info.is_open:
            raise not_open(want.model)
        return shard, index

    def _wait(self, want: BlockRead, version: int, now: int, wake: Callable[[], None]) -> Waiter:
        if self.waiting >= self._options.waiters_max:
            raise Refusal(
                Reason.BUSY,
                f"{self.waiting} pulls are waiting already",
                hint="pull fewer versions ahead of time",
                retry_after_ms=self._options.retry_after_ms,
            )
        waiter = Waiter(self, (want.model, want.block), version, version - now, wake)
        self._waiters.setdefault(waiter.key, []).append(waiter)
        self.waiting += 1
        return waiter

    def forget(self, waiter: Waiter) -> None:
        waiters = self._waiters.get(waiter.key, [])
        if waiter in waiters:
            waiters.remove(waiter)
            self.waiting -= 1
            if not waiters:
                del self._waiters[waiter.key]

    def ready(self, model: int, block: int, version: int) -> list[Callable[[], None]]:
        """Remove the reads that can proceed now that the block has reached `version`, and return their callbacks."""
        waiters = self._waiters.get((model, block))
        if not waiters:
            return []
        due = [waiter for waiter in waiters if waiter.version <= version]
        for waiter in due:
            self.forget(waiter)
        return [waiter.wake for waiter in due]

    def of(self, model: int) -> list[Callable[[], None]]:
        """Remove all records of a deleted model, and return the callbacks of its waiting reads."""
        due = [waiter for key, waiters in self._waiters.items() if key[0] == model for waiter in waiters]
        for waiter in due:
            self.forget(waiter)
        self._served = {key: pulls for key, pulls in self._served.items() if key[0] != model}
        return [waiter.wake for waiter in due]

    def all(self) -> list[Callable[[], None]]:
        """Remove all waiting reads and return their callbacks."""
        due = [waiter.wake for waiters in self._waiters.values() for waiter in waiters]
        self._waiters.clear()
        self.waiting = 0
        return due


def has_reached(block: BlockVersion, min_version: int, min_clocks: tuple[int, ...]) -> bool:
    """Return whether a block has at least this version and, if clocks are given, that many pushes of each rank."""
    if block.version < min_version:
        return False
    return not min_clocks or (
        len(min_clocks) == len(block.clocks) and all(map(operator.le, min_clocks, block.clocks, strict=False))
    )


def unknown_model(group: int, model: int, generation: int, *, field: str = "model") -> Refusal:
    """Build the error for an unknown model.

    If `group` is 0, the message reads "this group" instead of a number. `field` is the name of the request's field that
    holds the model's id.
    """
    return Refusal(
        Reason.NOT_FOUND,
        f"model {model} generation {generation} is not in {f'group {group}' if group else 'this group'}",
        field=field,
        received=f"{model} generation {generation}",
        hint="describe the model by its name: it was deleted, or loaded from a checkpoint",
    )


def stale_epoch(current: int, received: int | str) -> Refusal:
    return Refusal(
        Reason.STALE_EPOCH,
        f"placement_epoch: expected {current}, received {received}",
        field="placement_epoch",
        expected=str(current),
        received=str(received),
        hint="describe the model again",
        epoch=current,
    )


def not_open(model: int) -> Refusal:
    return Refusal(Reason.NOT_OPEN, f"model {model} has no initial values yet", field="model", retry_after_ms=100)


def _pinned(shard: Shard, index: int, want: BlockRead) -> Value | None:
    """Return the block's pinned value, or None if the requested version is not pinned.

    Raises `Refusal` for an invalid `part`.
    """
    kept = shard.kept[index]
    _check_part(shard, index, want.part)
    return None if kept is None or kept.version != want.version else _part_of(shard, kept, want.part)


def _check_part(shard: Shard, index: int, part: int) -> None:
    if part > shard.slots_of(index):
        raise invalid("part", f"0 to {shard.slots_of(index)} with this optimizer", part)


def _part_of(shard: Shard, kept: PinnedBlock, part: int) -> Value:
    if not part:
        return Value(kept.version, Encodings(kept.weights, kept.crc), kept.scalars, records=bool(shard.values.tracked))
    array = kept.slots[part - 1]
    return Value(kept.version, Encodings(array, crc32c(array.data.cast("B"))), kept.scalars)


def _not_pinned(want: BlockRead, now: int) -> Refusal:
    return Refusal(
        Reason.GONE,
        f"block {want.block}: optimizer state is kept only for a pinned version, and {want.version} is not pinned here",
        field="part",
        received=str(want.part),
        version=now,
    )
