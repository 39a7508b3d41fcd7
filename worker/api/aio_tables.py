"""The asyncio versions of `Model.tables` and its tables."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from paramserver.worker.api.model import tables as blocking
from paramserver.worker.concurrency.futures import settled
from paramserver.worker.types.consistency import Consistency


class Table:
    """The asyncio version of [`paramserver.Table`][]."""

    def __init__(self, table: blocking.Table) -> None:
        self._table = table
        self.spec = table.spec
        """The table's row width, optimizer and limits."""
        self.name = table.name
        """The table's name."""

    async def lookup(
        self,
        keys: Any,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency | None = None,
        timeout: float | None = None,
    ) -> Any:
        """Read the rows of some keys, as an array of shape `keys.shape + (dim,)`.

        It takes the same arguments and raises the same errors as [`paramserver.Table.lookup`][].
        """
        later = self._table.lookup_later
        return await settled(
            later(keys, version=version, min_version=min_version, consistency=consistency, timeout=timeout)
        )

    async def contains(self, keys: Any, *, timeout: float | None = None) -> Any:
        """Find rows. It takes the same arguments and raises the same errors as [`paramserver.Table.contains`][]."""
        return await settled(self._table._start_contains(keys, timeout))

    async def write(
        self, keys: Any, rows: Any = None, *, key_column: str | None = None, timeout: float | None = None
    ) -> int:
        """Replace rows. It takes the same arguments and raises the same errors as [`paramserver.Table.write`][]."""
        return await settled(self._table._start_write(keys, rows, key_column, timeout))

    async def delete(self, keys: Any, *, key_column: str | None = None, timeout: float | None = None) -> int:
        """Delete rows. It takes the same arguments and raises the same errors as [`paramserver.Table.delete`][]."""
        return await settled(self._table._start_delete(keys, key_column, timeout))


class Tables(Mapping[str, Table]):
    """The asyncio version of [`paramserver.Tables`][]."""

    def __init__(self, tables: blocking.Tables) -> None:
        self._tables = tables

    def __getitem__(self, name: str) -> Table:
        return Table(self._tables[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._tables)

    def __len__(self) -> int:
        return len(self._tables)

    async def lookup(
        self,
        keys: Mapping[str, Any],
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency | None = None,
        timeout: float | None = None,
    ) -> blocking.TableRows:
        """Read rows of several tables at one version.

        It takes the same arguments and raises the same errors as [`paramserver.Tables.lookup`][].
        """
        later = self._tables.lookup_later
        return await settled(
            later(keys, version=version, min_version=min_version, consistency=consistency, timeout=timeout)
        )
