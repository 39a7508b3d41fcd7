"""Finds the model that has a name now, on a node with or without a replica of the metadata group (group 0).

A change or a load gives the name to a new model, and the data groups delete the old one only afterwards. Rows that a
data group confirms may therefore belong to a replaced model. For that reason, every read confirms the name too, with
the same consistency as its values.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from typing import NamedTuple
from weakref import WeakValueDictionary

from paramserver.common.errors import Reason, Refusal
from paramserver.common.listing import listed
from paramserver.common.names import full_name
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import NodeId
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec
from paramserver.numerics.tables.spec import MEMBER_BITS
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.state import ShardRecord
from paramserver.server.reads.by_name.routing import Router
from paramserver.server.reads.freshness import HINT, Confirmation, Freshness
from paramserver.server.reads.local_rows import TableModel
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import read
from paramserver.wire.methods import Method
from paramserver.wire.protos import spec_from_proto

MODELS_MAX = 256
"""The most models that a node keeps prepared. It forgets the one that it prepared first."""
SPEC_TIMEOUT_S = 2.0


class TablePlace(NamedTuple):
    """Where a user's table is stored. In a shared table, its keys are below `keys_end`, and stored from `offset`."""

    position: int
    dim: int
    offset: int = 0
    keys_end: int | None = None


class NamedModel:
    """What a read needs to know about a model. It is prepared once, and never changes."""

    def __init__(
        self, model: int, generation: int, placement_epoch: int, spec: ModelSpec, shards: Sequence[ShardRecord]
    ) -> None:
        self.model = model
        self.generation = generation
        self.placement_epoch = placement_epoch
        self.spec = spec
        self.shards = shards
        self.groups = tuple(shard.group for shard in shards)
        self.layout = Layout(spec)
        self.tables = TableModel(
            model=model,
            generation=generation,
            placement_epoch=placement_epoch,
            groups=self.groups,
            blocks=self.layout.blocks,
            tables=spec.tables,
        )
        self._places: dict[str, TablePlace] = {}
        for position, table in enumerate(spec.tables):
            for number, member in enumerate(table.members if table.shared else ()):
                self._places[member.name] = TablePlace(position, table.dim, number << MEMBER_BITS, member.max_rows)
            self._places[table.name] = TablePlace(position, table.dim)

    def table(self, name: str) -> TablePlace:
        """Find a table by its stored, full or short name, as the Python client does. Raises `Refusal`."""
        if name not in self._places:
            names = [one.name for table in self.spec.tables for one in table.separate]
            if full_name(name, names) not in names:
                raise self._lacks("table", name, names)
            self._places[name] = self._places[full_name(name, names)]
        return self._places[name]

    def tensor(self, name: str) -> int:
        """Return the position of the tensor with this name or alias. Raises `Refusal`."""
        if name not in self._tensors:
            raise self._lacks("tensor", name, [one.name for one in self.spec.tensors])
        return self._tensors[name]

    @cached_property
    def _tensors(self) -> dict[str, int]:
        return {name: at for at, one in enumerate(self.spec.tensors) for name in (one.name, *one.aliases)}

    def _lacks(self, kind: str, name: str, known: Sequence[str]) -> Refusal:
        hint = f"its {kind}s are {listed(map(repr, known), ', ')}" if known else f"it has no {kind}s"
        return Refusal(Reason.INVALID, f"model {self.spec.name!r} has no {kind} {name!r}", field=kind, hint=hint)


@dataclass(frozen=True, slots=True)
class Found:
    """The model that had a name at `as_of_s` or later, or None if there was none."""

    model: NamedModel | None
    open: bool
    as_of_s: float
    message: pb.ModelSpec | None = None
    """The spec as another node sent it."""

    @property
    def confirmed(self) -> bool:
        return self.as_of_s > -math.inf


class Names:
    """Maps names to models. Times are those of the event loop's clock."""

    def __init__(self, catalogue: CatalogueMachine, freshness: Freshness, router: Router) -> None:
        self._catalogue = catalogue
        self._freshness = freshness
        self._router = router
        self._known: dict[str, Found] = {}
        self._asking: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def find(self, name: str, since_s: float, timeout_s: float, *, allow_stale: bool = False) -> Found:
        """Return the model that had the name at some time after `since_s`. Raises `Refusal`.

        Each replica gets `timeout_s` to respond. Only a new confirmation shows that a model is missing.
        With `allow_stale`, the result is not `confirmed` if no replica could confirm it.
        """
        attempt = partial(self._find_at, name, since_s, timeout_s)
        if allow_stale:
            return await self._router.ask_or_fall_back(CATALOGUE_GROUP, attempt, partial(self._newest, name, timeout_s))
        return await self._router.ask(CATALOGUE_GROUP, attempt)

    async def current_spec(self, name: str) -> ModelSpec | None:
        """Return the spec of the model that has the name now, or None. Raises `Refusal`."""
        found = await self.find(name, asyncio.get_running_loop().time(), SPEC_TIMEOUT_S)
        return None if found.model is None else found.model.spec

    def last(self, name: str) -> NamedModel | None:
        """Return the open model that had the name when this node last looked."""
        known = self._known.get(name)
        return known.model if known is not None and known.open else None

    def confirmed_since(self, model: NamedModel, since_s: float, confirmed: Confirmation | None) -> float | None:
        """Return a time at which this node's replica shows the model under its name, or None if it shows none.

        `confirmed` is a confirmation that began after the read had arrived. Without it, the time is after `since_s`.
        """
        if confirmed is None:
            confirmed = self._freshness.last(CATALOGUE_GROUP)
            if confirmed is None or confirmed.as_of_s <= since_s:
                return None
        elif not self._freshness.holds(CATALOGUE_GROUP, confirmed):
            return None
        return confirmed.as_of_s if self._is_unchanged(model) else None

    def _is_unchanged(self, model: NamedModel) -> bool:
        """The command that gives a name to another model also deletes this one."""
        record = self._catalogue.models.get(model.model)
        return record is not None and record.spec is model.spec and record.placement_epoch == model.placement_epoch

    async def _find_at(self, name: str, since_s: float, timeout_s: float, node: NodeId) -> Found:
        if node == self._router.node:
            return await self._find_here(name, since_s, timeout_s)
        # The reads that wait for this lock share the next call.
        async with self._asking.setdefault(name, asyncio.Lock()):
            known = self._known.get(name)
            if known is not None and known.open and known.as_of_s > since_s:
                return known
            return self._keep(name, await self._describe(name, timeout_s, node))

    async def _find_here(self, name: str, since_s: float, timeout_s: float) -> Found:
        confirmed = self._freshness.last(CATALOGUE_GROUP)
        if confirmed is not None and confirmed.as_of_s > since_s:
            found = self._look_up(name, confirmed.as_of_s)
            if found.open:
                return found
        try:
            async with asyncio.timeout(timeout_s):
                confirmed = await self._freshness.confirm(CATALOGUE_GROUP)
        except TimeoutError:
            raise Refusal(Reason.UNCONFIRMED, "group 0: this replica's state was not confirmed in time") from None
        if not self._freshness.holds(CATALOGUE_GROUP, confirmed):
            raise Refusal(Reason.NOT_READY, "this node's replica of group 0 was replaced")
        return self._look_up(name, confirmed.as_of_s)

    async def _newest(self, name: str, timeout_s: float, applied: Mapping[NodeId, int]) -> Found:
        """Return the newest open model of this name that one of these replicas knows, without a confirmation."""
        known: dict[int, Found] = {}
        for node, index in applied.items():
            with contextlib.suppress(Refusal):
                if node != self._router.node:
                    found = self._keep(name, await self._describe(name, timeout_s, node, unconfirmed=True))
                elif index:  # A replica that cannot be read reports no index.
                    found = self._look_up(name, -math.inf)
                else:
                    continue
                if found.model is not None and found.open:
                    known[found.model.model] = found
        if not known:
            message = f"group 0 has no leader, and none of its reachable replicas knows a model {name!r}"
            raise Refusal(Reason.UNCONFIRMED, message, hint=HINT, group=CATALOGUE_GROUP)
        return known[max(known)]

    def _look_up(self, name: str, as_of_s: float) -> Found:
        model, record = self.last(name), self._catalogue.named(self._catalogue.known_as(name))
        if record is None:
            return self._keep(name, Found(None, False, as_of_s))
        if model is None or model.model != record.model or not self._is_unchanged(model):
            model = NamedModel(record.model, record.generation, record.placement_epoch, record.spec, record.shards)
        return self._keep(name, Found(model, record.open, as_of_s))

    async def _describe(self, name: str, timeout_s: float, node: NodeId, *, unconfirmed: bool = False) -> Found:
        began_s = -math.inf if unconfirmed else asyncio.get_running_loop().time()
        request = pb.DescribeModelRequest(name=name, unconfirmed=unconfirmed)
        try:
            described = await self._router.call(node, Method.DESCRIBE_MODEL, request, timeout_s)
        except Refusal as refusal:
            if refusal.reason is not Reason.NOT_FOUND:
                raise
            return Found(None, False, began_s)
        model = self.last(name)
        identity = described.model, described.generation, described.placement_epoch
        is_same = model is not None and (model.model, model.generation, model.placement_epoch) == identity
        if not is_same or self._known[name].message != described.spec:
            shards = [read(ShardRecord, shard) for shard in described.shards]
            model = NamedModel(*identity, spec_from_proto(described.spec), shards)
        return Found(model, described.open, began_s, described.spec)

    def _keep(self, name: str, found: Found) -> Found:
        if found.model is None:
            self._known.pop(name, None)
            return found
        if name not in self._known and len(self._known) >= MODELS_MAX:
            del self._known[next(iter(self._known))]
        self._known[name] = found
        return found
