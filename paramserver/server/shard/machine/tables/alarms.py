"""Builds the alarms and worker warnings about full tables, and models that have overflowed."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator

import numpy as np

from paramserver.common.listing import listed
from paramserver.model.spec import ModelSpec, NonFinite
from paramserver.numerics.tables.keys import member_numbers, unhashed
from paramserver.numerics.tables.spec import ROWS_MAX
from paramserver.server.shard.machine.commands import CreateShard
from paramserver.server.shard.machine.errors import NoRoom
from paramserver.server.shard.machine.overflow import dense_alarm, rows_alarm
from paramserver.server.shard.machine.state import Shard
from paramserver.server.shard.machine.tables.store.row_store import RowStore

_RAISE = "raise max_rows, in the script or with `paramserver model grow`"


def full_tables(shards: Iterable[Shard]) -> Iterable[str]:
    """Return one alarm per table that is full in one of these shards and has rejected a step or dropped new keys."""
    stores = ((shard.info.create, store) for shard in shards for store in getattr(shard, "stores", ()))
    return dict.fromkeys(_full(create, store) for create, store in stores if is_full(create, store))


def is_full(create: CreateShard, store: RowStore) -> bool:
    return store.turns_keys_away if drops_keys(create, store) else store.stops_training


def drops_keys(create: CreateShard, store: RowStore) -> bool:
    """Return whether the table drops the keys that do not fit, instead of rejecting their step (T14 full-tables)."""
    return store.spec.drops or not create.checks_room


def no_room(spec: ModelSpec, error: NoRoom, step: int) -> tuple[str, str]:
    """Return the message and the hint of the error for a step that does not fit."""
    table = spec.tables[error.table]
    limit = f"--max-rows={table.name}={min(ROWS_MAX, error.rows)}"
    command = shlex.join([limit, "--", spec.name] if spec.name.startswith("-") else [spec.name, limit])
    full = f"table {table.name!r} of model {spec.name!r} is full (max_rows={table.max_rows})"
    hint = (
        f"raise max_rows in the script or run `paramserver model grow {command}`, and then restart the job, which "
        'resumes at this step; to lose the gradients of new keys instead, pass when_full="drop"'
    )
    return f"{full}, so step {step} cannot add its new keys", hint


def overflows(shards: Iterable[Shard]) -> Iterator[str]:
    """Yield an alarm for the tensors, and for each table, whose weights or optimizer state are not finite."""
    for shard in shards:
        spec = shard.info.create.spec
        if tensors := dict.fromkeys(name for _, names in sorted(shard.overflowed.items()) for name in names):
            yield dense_alarm(spec.name, list(tensors))
        for store in getattr(shard, "stores", ()) if spec.non_finite is not NonFinite.ALLOW else ():
            yield from _overflowed_rows(spec.name, store)


def _overflowed_rows(model: str, store: RowStore) -> Iterator[str]:
    count, hashes = store.arrays.overflowed.summary
    if not count:
        return
    table, keys = store.spec.name, unhashed(hashes)
    if store.spec.shared:  # Name the first key's table, and its keys as the user knows them (T6 shared-tables).
        numbers = member_numbers(hashes)
        table, keys = store.spec.members[numbers[0]].name, keys[numbers == numbers[0]].astype(np.uint32)
    more = f" and {count - len(keys):,} more rows" * (count > len(keys))
    yield rows_alarm(model, table, f"key{'s' * (len(keys) > 1)} {listed(np.sort(keys).tolist(), ', ')}{more}")


def warnings_of(create: CreateShard, store: RowStore) -> Iterator[str]:
    """Yield a table's warnings for workers. The text is the same in every step and group, so a worker logs it once."""
    spec, model = create.spec, create.spec.name
    if store.arrays.overflowed.summary[0] and spec.non_finite is not NonFinite.ALLOW:
        yield rows_alarm(model, store.spec.name, "the keys that `paramserver health` names")
    if drops_keys(create, store) and store.turns_keys_away:
        yield _full(create, store)
    if store.filter.overflowed:
        yield (
            f"table {store.spec.name!r} of model {model!r} cannot count all new keys of a step for admit_after, so "
            f"keys get their rows late; it counts about twice max_rows={store.spec.max_rows} keys, so {_RAISE}"
        )
    if not store.revised and store.spec.has_revised_rules:
        yield (
            f"table {store.spec.name!r} of model {model!r} follows the rules of an older version until all servers are "
            "upgraded: a change of FTRL's rate scales its weights, the rows of a frozen table expire, and admit_after "
            "admits rare keys"
        )


def _full(create: CreateShard, store: RowStore) -> str:
    full = f"table {store.spec.name!r} of model {create.spec.name!r} is full (max_rows={store.spec.max_rows})"
    if not drops_keys(create, store):
        return f"{full}: a step with new keys has failed; {_RAISE}, and then restart the job"
    until = "" if store.spec.drops else " until all servers are upgraded"
    return f"{full}: training continues{until}, but new keys keep their initial values; {_RAISE}"
