"""Defines what is stored for a loader. This is a stable format, and earlier releases wrote only some of the keys."""

from __future__ import annotations

from typing import Any, TypedDict


class SourcesRecord(TypedDict, total=False):
    random: dict[tuple[int, str], Any]  # Each generator's state, by the index of its source and its attribute.
    attributes: dict[tuple[int, str], Any]  # The numbers and index lists that have changed since the start.
    states: dict[int, Any]  # The state dicts of the sources that have one.
    iteration: int | None  # Accelerate's count of passes.


class WorkersRecord(TypedDict, total=False):
    workers: Any  # The random state that came with the last batch of each worker process.
    seed: Any  # The state of the generator from which the persistent workers drew their seed.
    copied: dict[str, int]  # Checksums of the data set's attributes when those workers copied it.
    abandoned: bool  # Whether the script has ever left a pass of those workers early.
    stale: bool  # Whether they have used random numbers that `workers` lacks.
    silent: bool  # Whether they started too early to report their random state.


class Origin(WorkersRecord, total=False):
    epoch: int | None  # The epoch that the script had set when the pass began.
    shuffling: SourcesRecord  # The state of the samplers and data sets at that time.
    own: Any  # The loader's own state dict at that time.
    created: dict[str, Any]  # The global random state when the iterator was created.
    first: dict[str, Any]  # The global random state before the first fetch.
    fetching: SourcesRecord  # The state of the samplers and data sets before the first fetch.
    last: dict[str, Any]  # The global random state before the last fetch, if a wrapper reads ahead.


class PassRecord(TypedDict, total=False):
    position: int  # The number of batches that the script has received.
    origin: Origin  # The state from which a replay repeats the pass.
    state: Any  # The state dict with which the loader seeks, or None if it replays.
    epoch: int | None  # The epoch that the sources had at the position.
    cycle: bytes  # A digest of the batches that `itertools.cycle` repeats.
    next: Any  # The global random state for the next fetch, if the reader holds an unused batch.
    inner: Any  # The global random state for the batch that Accelerate has read ahead.
    adapted: bool  # Whether the position was converted for other batches or ranks.


class _LoaderFields(WorkersRecord, total=False):
    passes: int  # The number of passes that have begun.
    setup: dict[str, Any]  # The "length", the "batch" size and the number of "ranks" at the start.
    length: int | None  # The current number of batches per pass.
    shuffling: SourcesRecord  # The current state of the samplers and data sets.
    own: Any  # The loader's own state dict between two passes.
    ended: Any  # The state dict of torchdata's loader after a complete pass.


class LoaderRecord(_LoaderFields, TypedDict("_Pass", {"pass": PassRecord | None}, total=False)):
    """The key "pass" has the unfinished pass, or None between two passes."""
