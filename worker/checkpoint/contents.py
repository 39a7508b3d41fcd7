"""Defines the contents of a checkpoint, converts them to named arrays, and validates them after reading.

A checkpoint consists of named arrays and one JSON text. The text describes the model and lists each array's digest.
Weights are stored under their tensor's name, which never contains a slash. Optimizer state is stored as
`optimizer/SLOT/TENSOR`, where a slot is one array of state, such as momentum. `optimizer/scalars` holds the optimizer's
scalar state, with one float64 row per block of parameters.

A file uses a newer format version only if it needs that version's feature:

- Version 2 adds parameter groups and the ranks' tracked state. Buffers have no optimizer arrays, and short rows of
  scalars are padded with zeros. `state/N` holds the bytes of the N-th record of tracked state.
- Version 3 adds a partly applied step. `unfinished/N` holds the weights after that step, for a run of consecutive
  blocks that starts at block N.
- Version 4 adds DiLoCo fragments (`runs.py`).
- Version 5 adds asynchronous models. Each row of scalars ends with the block's clocks, which count each rank's pushes.
- Version 6 adds embedding tables, whose arrays are not read into memory (`tables.py`).
- Version 7 adds the members of tables.
- Version 8 has a history of changes that a reader must not ignore.
- Version 9 lists the blocks whose row has the optimizer's scalars once per tensor, because pushes omitted some tensors.
  It also adds the tables' `when_full`.

`unpacked` is the inverse of `packed`. It checks everything against the spec and the digests before it returns, and
raises only CheckpointError. File formats are handled in `files.py`.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from paramserver.common.checksum import digest
from paramserver.common.listing import listed
from paramserver.errors import CheckpointError
from paramserver.errors import NonFinite as NonFiniteError
from paramserver.model import clocks, history
from paramserver.model.clocks import Clocks
from paramserver.model.fragments import names_of
from paramserver.model.grouped_update import (
    NORM_SCALARS,
    first_scalars,
    has_norm_mark,
    is_per_tensor,
    joined_scalars,
    per_tensor_count,
)
from paramserver.model.layout import Layout
from paramserver.model.plan import scales_groups
from paramserver.model.spec import Mode, ModelSpec, NonFinite, Reduction, TensorSpec, rate_problems
from paramserver.numerics.optimizers import KINDS, OptimizerSpec
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT, Codec
from paramserver.wire.block_runs import Runs, blocks_in, runs_of
from paramserver.wire.records import Record
from paramserver.worker.checkpoint.file_arrays import AnyArray, FileArray
from paramserver.worker.checkpoint.file_flat import AnyFlat, array_of, flat_of, tensors_of
from paramserver.worker.checkpoint.tables import SavedTable, verified

KIND = "paramserver checkpoint"
VERSION = 9
OPTIMIZER, SCALARS, STATE, UNFINISHED = "optimizer/", "optimizer/scalars", "state/", "unfinished/"
STEP_MAX = 2**62
TEXT_BYTES_MAX = 64 << 20
"""The size limit of the JSON text. It is enough for the largest spec, with each name escaped once per array."""
_CHECKED_AT_ONCE = 1 << 20

Arrays: TypeAlias = dict[str, Any]
"""NumPy arrays, and a `FileArray` for each array of a table or of a large checkpoint."""


@dataclass(frozen=True, slots=True)
class PartialStep:
    """The updates of the next step that were already applied when training stopped.

    `weights` is a flat array of the model's size that holds the next version of `blocks`. For these blocks, the
    checkpoint's optimizer state also belongs to the next version.
    """

    blocks: Runs
    weights: AnyFlat


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpoint:
    """Everything that is needed to resume training.

    `weights` is a flat array of all elements. `slots` has one such array per kind of optimizer state. `scalars` has one
    float64 row per block. `origin` is a human-readable note on where the checkpoint was saved.

    `rates` lists changes of the learning rate as (step, rate) in ascending order. It starts with the last change at or
    before `step`, and includes all later changes.
    """

    spec: ModelSpec
    step: int
    weights: AnyFlat
    slots: tuple[AnyFlat, ...] = ()
    scalars: npt.NDArray[np.float64]
    rates: tuple[tuple[int, float], ...] = ()
    origin: str = ""
    records: tuple[Record, ...] = ()
    unfinished: PartialStep | None = None
    tables: tuple[SavedTable, ...] = ()
    part_clocks: tuple[Clocks, ...] = ()
    """For each partition of the tables, the number of pushes from each rank. Only an asynchronous model has them."""
    per_tensor: Runs = ()
    """The blocks whose row of `scalars` has an entry per tensor, although the model has no parameter groups."""

    def scalar_rows(self) -> list[tuple[float, ...]]:
        """Return the scalars of each block, without the padding."""
        rows = []
        for block, count in enumerate(_scalar_counts(Layout(self.spec), self.per_tensor)):
            row = self.scalars[block].tolist()
            rows.append(tuple(row[: count + NORM_SCALARS * has_norm_mark(self.spec, row)]))
        return rows

    @property
    def nbytes(self) -> int:
        return int(self.weights.nbytes) * (1 + len(self.slots)) + self.scalars.nbytes


def initial_scalars(layout: Layout) -> npt.NDArray[np.float64]:
    """Return the scalars of all blocks before the first update, with one zero-padded row per block."""
    return padded(initial_rows(layout))


def initial_rows(layout: Layout) -> list[tuple[float, ...]]:
    return [first_scalars(layout, block) for block in range(layout.blocks)]


def padded(rows: Sequence[tuple[float, ...]]) -> npt.NDArray[np.float64]:
    """Return the value of `Checkpoint.scalars` for the scalars of all blocks."""
    scalars = np.zeros((len(rows), max(map(len, rows), default=0)), np.float64)
    for block, row in enumerate(rows):
        scalars[block, : len(row)] = row
    return scalars


def per_tensor_in(layout: Layout, rows: Sequence[tuple[float, ...]]) -> Runs:
    """Return the value of `Checkpoint.per_tensor` for the scalars of all blocks."""
    return runs_of(block for block, row in enumerate(rows) if is_per_tensor(layout, block, row))


def with_updates(checkpoint: Checkpoint, updates: Sequence[float]) -> Checkpoint:
    """Return a new checkpoint with the scalars of tensors that have had these numbers of updates."""
    spec, layout, rows = checkpoint.spec, Layout(checkpoint.spec), []
    for block, row in enumerate(checkpoint.scalar_rows()):
        counts = [updates[at] for at in layout.tensors_in(block)]
        if spec.param_groups:
            own = (row[0], *counts)
        else:
            own = joined_scalars(layout, block, [spec.optimizer.scalars_after(int(count)) for count in counts])
        rows.append((*own, *clocks.split(spec, row)[1]))
    return replace(checkpoint, scalars=padded(rows), per_tensor=per_tensor_in(layout, rows))


def _scalar_counts(layout: Layout, per_tensor: Runs) -> list[int]:
    longer = blocks_in(per_tensor)
    return [
        per_tensor_count(layout, block) if block in longer else len(first_scalars(layout, block))
        for block in range(layout.blocks)
    ]


def _scalar_columns(layout: Layout, per_tensor: Runs, said: Mapping[str, Any]) -> int:
    """Return the width of a file's scalars. The file states it if some rows begin with a norm's mark."""
    least = max(_scalar_counts(layout, per_tensor), default=0)
    columns = said.get("scalar_columns", least)
    if type(columns) is not int or not least <= columns <= least + NORM_SCALARS:
        raise CheckpointError("invalid number of scalars", "the file is corrupt")
    return columns


def weights_of(checkpoint: Checkpoint) -> Arrays:
    """Return only the weights and buffers. A tied tensor appears under each of its names."""
    views = tensors_of(Layout(checkpoint.spec), checkpoint.weights)
    return {name: views[one.name] for one in checkpoint.spec.tensors for name in names_of(one)}


def packed(checkpoint: Checkpoint) -> tuple[Arrays, str]:
    """Return the named arrays and the JSON text to store in a file. The arrays may be views of the checkpoint."""
    layout = Layout(checkpoint.spec)
    arrays: Arrays = dict(tensors_of(layout, checkpoint.weights))
    for name, slot in zip(checkpoint.spec.optimizer.slots, checkpoint.slots, strict=True):
        views = tensors_of(layout, slot)
        arrays |= {f"{OPTIMIZER}{name}/{t.name}": views[t.name] for t in checkpoint.spec.tensors if not t.buffer}
    arrays |= {f"{STATE}{at}": np.frombuffer(one.value, np.uint8) for at, one in enumerate(checkpoint.records)}
    if checkpoint.scalars.size:
        arrays[SCALARS] = checkpoint.scalars
    version = 2 if checkpoint.spec.param_groups or checkpoint.records else 1
    if (unfinished := checkpoint.unfinished) is not None:
        version = 3
        for name, place in _places(layout, unfinished.blocks).items():
            arrays[name] = array_of(unfinished.weights, place, (place.stop - place.start,))
    if checkpoint.spec.mode.asynchronous:
        version = 5
    in_memory = {name: values for name, values in arrays.items() if not isinstance(values, FileArray)}
    arrays |= {name: np.ascontiguousarray(values).reshape(values.shape) for name, values in in_memory.items()}
    digests = {name: _digest(values) for name, values in arrays.items()}
    text = {
        "kind": KIND,
        "version": version,
        "model": _spec_to_json(checkpoint.spec),
        "step": checkpoint.step,
        "learning_rates": [list(one) for one in checkpoint.rates],
        "origin": checkpoint.origin,
        "digests": digests,
    }
    if checkpoint.records:
        text["records"] = [[one.key, one.rank, one.step, len(one.value)] for one in checkpoint.records]
    if unfinished is not None:
        text["unfinished"] = [list(run) for run in unfinished.blocks]
    if checkpoint.tables:
        version = 7 if any(table.members for table in checkpoint.spec.tables) else 6
        text |= {"version": version, "table_updates": [table.updates for table in checkpoint.tables]}
    if checkpoint.spec.needs_history:
        text["version"] = 8
    if any(table.drops for table in checkpoint.spec.tables) or (checkpoint.rates and scales_groups(checkpoint.spec)):
        text["version"] = 9
    if checkpoint.per_tensor:
        text |= {"version": 9, "per_tensor": [list(run) for run in checkpoint.per_tensor]}
    if any(has_norm_mark(checkpoint.spec, row) for row in checkpoint.scalars[:, :NORM_SCALARS].tolist()):
        text |= {"version": 9, "scalar_columns": checkpoint.scalars.shape[1]}
    if checkpoint.part_clocks:
        text["part_clocks"] = [list(one) for one in checkpoint.part_clocks]
    for table in (one for stored in checkpoint.tables for one in stored.with_members):
        arrays |= table.named(table.columns)
        digests |= table.named(table.digests)
    return arrays, json.dumps(text)


def _places(layout: Layout, blocks: Runs) -> dict[str, slice]:
    """For a partly applied step, map each array's name to the slice of the model's elements that the array holds."""
    return {
        f"{UNFINISHED}{first}": slice(layout.block_slice(first).start, layout.block_slice(first + count - 1).stop)
        for first, count in blocks
    }


def read_text(text: str) -> dict[str, Any]:
    """Parse the JSON text of a file. Raises CheckpointError unless it describes a checkpoint in a supported version."""
    if len(text) > TEXT_BYTES_MAX:
        raise CheckpointError(f"the metadata has {len(text)} bytes", f"expected at most {TEXT_BYTES_MAX}")
    try:
        said = json.loads(text)
    except ValueError, RecursionError:
        raise CheckpointError(
            "the metadata is not JSON", "the file is corrupt, or was written by another program"
        ) from None
    if not isinstance(said, dict) or said.get("kind") != KIND:
        raise CheckpointError("not a paramserver checkpoint", "use a file that `model.save` wrote")
    if said.get("version") not in range(1, VERSION + 1):
        raise CheckpointError(
            f"format version {str(said.get('version'))[:20]}; this program reads 1 to {VERSION}",
            "upgrade paramserver",
        )
    return said


def unpacked(arrays: Mapping[str, npt.NDArray[Any]], text: str) -> Checkpoint:
    """Validate the arrays and the JSON text of a file, and return the checkpoint. Raises CheckpointError."""
    said = read_text(text)
    try:
        spec = _spec_from_json(said["model"])
        step, digests = said["step"], said["digests"]
        rates = tuple((at, rate) for at, rate in said["learning_rates"])
        origin = str(said["origin"])[:500]
        owners = [(str(key), rank, at, size) for key, rank, at, size in said.get("records", ())]
        numbers = [step, *(at for at, _ in rates), *(number for owner in owners for number in owner[1:])]
        updated = tuple((first, count) for first, count in said.get("unfinished", ()))
        per_tensor = tuple((first, count) for first, count in said.get("per_tensor", ()))
        numbers += [number for run in (*updated, *per_tensor) for number in run]
        part_clocks = tuple(map(tuple, said.get("part_clocks", ())))
        numbers += [clock for one in part_clocks for clock in one]
        if set(map(len, part_clocks)) != ({spec.ranks} if spec.tables and spec.mode.asynchronous else set()):
            raise ValueError("the clocks of the tables do not fit the model")
        table_updates = list(zip(spec.tables, said.get("table_updates", ()), strict=True))
        if part_clocks:  # After a client of 0.8.0 loaded half a push, some parts have counted that push twice.
            table_updates = [(table, min(updates, max(map(sum, part_clocks)))) for table, updates in table_updates]
        sound = all(type(one) is int and 0 <= one < STEP_MAX for one in numbers) and isinstance(digests, dict)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise CheckpointError(f"the metadata cannot be read: {error!r}"[:300], "the file is corrupt") from None
    problems = spec.validate() + [
        problem
        for _, rate in rates
        for problem in (rate_problems("learning rate", rate) if isinstance(rate, int | float) else [rate])
    ]
    if problems or not sound or list(rates) != sorted(rates):
        cause = listed(problems, characters=300) or "invalid steps or digests"
        raise CheckpointError(f"invalid metadata: {cause}", "the file is corrupt")
    layout = Layout(spec)
    names = spec.optimizer.slots
    expected: dict[str, tuple[tuple[int, ...], np.dtype[Any]]] = {t.name: (t.shape, FLOAT) for t in spec.tensors}
    trained = [tensor for tensor in spec.tensors if not tensor.buffer]
    for name in names:
        expected |= {f"{OPTIMIZER}{name}/{t.name}": (t.shape, FLOAT) for t in trained}
    if any(first + count > layout.blocks for first, count in per_tensor):
        raise CheckpointError("invalid blocks with scalars per tensor", "the file is corrupt")
    powers = np.zeros((layout.blocks, _scalar_columns(layout, per_tensor, said)), np.float64)
    if powers.size:
        expected[SCALARS] = (powers.shape, np.dtype("<f8"))
    expected |= {f"{STATE}{at}": ((owner[3],), np.dtype(np.uint8)) for at, owner in enumerate(owners)}
    if any(first + count > layout.blocks for first, count in updated) or updated != runs_of(blocks_in(updated)):
        raise CheckpointError("invalid blocks of an unfinished step", "the file is corrupt")
    places = _places(layout, updated)
    expected |= {name: ((place.stop - place.start,), FLOAT) for name, place in places.items()}
    arrays = dict(arrays)
    last = max(map(sum, part_clocks), default=step)
    tables = tuple(verified(table, last, updates, arrays, digests) for table, updates in table_updates)
    _check_arrays(arrays, expected, digests)
    unfinished = None
    if updated:
        pieces = [(place.start, arrays[name]) for name, place in places.items()]
        unfinished = PartialStep(updated, flat_of(layout.elements, pieces))
    starts = {tensor.name: layout.tensor_slice(at).start for at, tensor in enumerate(spec.tensors)}
    parts = [flat_of(layout.elements, [(start, arrays[name]) for name, start in starts.items()])]
    for name in names:
        pieces = [(starts[t.name], arrays[f"{OPTIMIZER}{name}/{t.name}"]) for t in trained]
        parts.append(flat_of(layout.elements, pieces))
    if powers.size:
        powers = np.array(arrays[SCALARS], np.float64)
    if not np.isfinite(powers).all():
        raise CheckpointError(f"array {SCALARS!r} is not finite", "the file is corrupt")
    records = tuple(Record(*owner[:3], arrays[f"{STATE}{at}"].tobytes()) for at, owner in enumerate(owners))
    return Checkpoint(
        spec=spec,
        step=step,
        weights=parts[0],
        slots=tuple(parts[1:]),
        scalars=powers,
        rates=rates,
        origin=origin,
        records=records,
        unfinished=unfinished,
        tables=tables,
        part_clocks=part_clocks,
        per_tensor=per_tensor,
    )


def _check_arrays(
    arrays: Mapping[str, npt.NDArray[Any]],
    expected: Mapping[str, tuple[tuple[int, ...], np.dtype[Any]]],
    digests: Mapping[str, Any],
) -> None:
    if set(arrays) != set(expected):
        missing, more = sorted(set(expected) - set(arrays)), sorted(set(arrays) - set(expected))
        what = f"array {missing[0]!r} is missing" if missing else f"array {more[0]!r} is unexpected"
        raise CheckpointError(what[:300], "the file was truncated, or changed by another program")
    for name, (shape, dtype) in expected.items():
        array = arrays[name]
        if array.shape != shape or array.dtype != dtype:
            raise CheckpointError(
                f"array {name!r}: expected {shape} {dtype.name}, received {array.shape} {array.dtype.name}"
            )
        if digests.get(name) != _digest(array):
            raise CheckpointError(
                f"array {name!r} has changed since it was saved: its digest differs", "the file is corrupt"
            )


def overflow_warning(checkpoint: Checkpoint) -> str:
    """Name the weights and optimizer state of a file that are not finite. Return "" if the model allows all values."""
    if checkpoint.spec.non_finite is NonFinite.ALLOW:
        return ""
    flats = [checkpoint.weights, *checkpoint.slots]
    if checkpoint.unfinished is not None:
        flats.append(checkpoint.unfinished.weights)
    places = [f"tensor {name!r}" for name in _not_finite(checkpoint.spec, flats)]
    for table in (one for stored in checkpoint.tables for one in stored.with_members):
        if table.overflowed_key is not None:
            places.append(f"table {table.spec.name!r} (such as key {table.overflowed_key})")
    if not places:
        return ""
    return (
        f"model {checkpoint.spec.name!r} has overflowed: weights or optimizer state are not finite in "
        f'{listed(places, ", ")}; they are loaded as they are, see "Weights are not finite" in the runbook'
    )


def check_new_weights(checkpoint: Checkpoint, kept: Collection[str] = ()) -> None:
    """Reject weights from a script that are not finite. The servers cannot tell them from saved ones (S26)."""
    if checkpoint.spec.non_finite is NonFinite.ALLOW:
        return
    for name in _not_finite(checkpoint.spec, [checkpoint.weights]):
        if name not in kept:
            cause = f"the new values of tensor {name!r} are not finite"
            raise NonFiniteError(cause, "nothing was changed", tensor=name)


def _not_finite(spec: ModelSpec, flats: Collection[AnyFlat]) -> list[str]:
    """Return the trained tensors that have NaN or infinity in any of these flat arrays."""
    layout = Layout(spec)

    def is_finite(place: slice) -> bool:
        starts = range(place.start, place.stop, _CHECKED_AT_ONCE)
        pieces = (flat[start : min(start + _CHECKED_AT_ONCE, place.stop)] for flat in flats for start in starts)
        return all(np.isfinite(piece).all() for piece in pieces)

    trained = {one.name: layout.tensor_slice(at) for at, one in enumerate(spec.tensors) if not one.buffer}
    return [name for name, place in trained.items() if not is_finite(place)]


def _digest(values: AnyArray) -> str:
    if isinstance(values, FileArray):
        return values.digest()
    return digest([np.ascontiguousarray(values).reshape(-1).data.cast("B")]).hex()


# --- the spec as JSON -----------------------------------------------------------------------------------------------


def _spec_to_json(spec: ModelSpec) -> dict[str, Any]:
    return {
        "name": spec.name,
        "tensors": [[tensor.name, list(tensor.shape)] for tensor in spec.tensors],
        "optimizer": {"kind": spec.optimizer.kind, **spec.optimizer.numbers()},
        "ranks": spec.ranks,
        "reduction": spec.reduction.name,
        "non_finite": spec.non_finite.name,
        "block_bytes": spec.block_bytes,
        "log_codec": spec.log_codec.name,
        **(
            {}
            if spec.mode is Mode.FIXED
            else {"mode": spec.mode.name, "min_workers": spec.min_workers, "grace_ms": spec.grace_ms}
        ),
        **({"staleness": spec.staleness} if spec.mode is Mode.SSP else {}),
        **({"tables": [_table_to_json(spec, table) for table in spec.tables]} if spec.tables else {}),
        **(_groups_to_json(spec) if spec.param_groups else {}),
        **({} if spec.history is None else {"history": spec.history}),
        **({} if spec.internal is None else {"internal": spec.internal}),
        **({"card": spec.card} if spec.card else {}),
    }


def _table_to_json(spec: ModelSpec, table: TableSpec) -> Any:
    """Return the table's spec as JSON.

    The table's `shift` field matters only for the clocks of an asynchronous model. For any other model it is stored as
    0.
    """
    return json.loads((table if spec.mode.asynchronous else replace(table, shift=0)).to_json())


def _groups_to_json(spec: ModelSpec) -> dict[str, Any]:
    return {
        "param_groups": [{"kind": group.kind, **group.numbers()} for group in spec.param_groups],
        "tensors": [[one.name, list(one.shape), one.group, one.buffer, list(one.aliases)] for one in spec.tensors],
    }


def _optimizer_from_json(said: Mapping[str, Any]) -> OptimizerSpec:
    numbers = dict(said)
    made = KINDS[numbers.pop("kind")]
    if not all(isinstance(one, bool | int | float) for one in numbers.values()):
        raise ValueError("numbers expected")
    return made.of(numbers)


def _tensor_from_json(name: Any, shape: Any, group: Any = 0, buffer: Any = False, aliases: Any = ()) -> TensorSpec:
    return TensorSpec(str(name), tuple(shape), group=int(group), buffer=bool(buffer), aliases=tuple(map(str, aliases)))


def _spec_from_json(said: Mapping[str, Any]) -> ModelSpec:
    """Parse a spec without validating it. Raises KeyError, TypeError or ValueError."""
    numbers = (said["ranks"], said["block_bytes"])
    if not all(type(one) is int for one in numbers):
        raise ValueError("numbers expected")
    return ModelSpec(
        name=str(said["name"]),
        tensors=tuple(_tensor_from_json(*one) for one in said["tensors"]),
        optimizer=_optimizer_from_json(said["optimizer"]),
        param_groups=tuple(map(_optimizer_from_json, said.get("param_groups", ()))),
        ranks=numbers[0],
        reduction=Reduction[said["reduction"]],
        non_finite=NonFinite[said["non_finite"]],
        block_bytes=numbers[1],
        log_codec=Codec[said["log_codec"]],
        mode=Mode[said.get("mode", Mode.FIXED.name)],
        min_workers=int(said.get("min_workers", 1)),
        grace_ms=int(said.get("grace_ms", 0)),
        staleness=int(said.get("staleness", 0)),
        tables=tuple(TableSpec.from_json(json.dumps(table)) for table in said.get("tables", ())),
        history=history.from_json(json.dumps(said["history"])) if "history" in said else None,
        internal=bool(said["internal"]) if "internal" in said else None,
        card=str(said.get("card", "")),
    )
