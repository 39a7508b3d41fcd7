"""Builds the alarms and worker warnings about embedding tables that drop gradients."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from paramserver.server.shard.machine.state import Shard
from paramserver.server.shard.machine.tables.store.row_store import RowStore

_RAISE = "raise max_rows, in the script or with `paramserver model grow`"


def full_tables(shards: Iterable[Shard]) -> Iterable[str]:
    """Return one alarm per table that is full in one of these shards and has rejected new keys."""
    stores = ((shard.info.create.spec.name, store) for shard in shards for store in getattr(shard, "stores", ()))
    return dict.fromkeys(_full(model, store) for model, store in stores if store.turns_keys_away)


def warnings_of(model: str, store: RowStore) -> Iterator[str]:
    """Yield a table's warnings for workers. The text is the same in every step and group, so a worker logs it once."""
    if store.turns_keys_away:
        yield _full(model, store)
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


def _full(model: str, store: RowStore) -> str:
    return (
        f"table {store.spec.name!r} of model {model!r} is full (max_rows={store.spec.max_rows}): training continues, "
        f"but new keys keep their initial values; {_RAISE}"
    )
