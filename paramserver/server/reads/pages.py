"""Reads pages of consecutive rows of a pinned version, which a replica keeps for a checkpoint (R4 pinned-step)."""

from __future__ import annotations

from dataclasses import replace

from paramserver.common.checksum import crc32c
from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.server.shard.machine.tables.shard import TableShard
from paramserver.server.shard.machine.tables.store.row_store import StepGone, ViewLost
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import PAYLOAD_BYTES_MAX, BlockFrame

PAGES_THREAD = "pages"
"""Pages are read on their own thread, because sorting the rows must not delay lookups."""
PAGE_BYTES = PAYLOAD_BYTES_MAX - 4096


def read_page(shard: TableShard, wanted: pb.PageRequest, head: BlockFrame) -> BlockFrame | Refusal:
    """Return a frame with the requested page at the version of `head`, or the refusal if that fails."""
    stores, views, pin = shard.stores, shard.pinned_views, shard.info.steps.pin
    if wanted.table >= len(stores):
        return invalid("page.table", f"less than {len(stores)}", wanted.table)
    store = stores[wanted.table]
    view = views[wanted.table] if views and views[0].step == head.version else None
    if view is None and pin is not None and head.version == pin.step - 1:
        # The pull returned the version before the pinned one. This happens if the job ended before all blocks reached
        # the pinned version.
        view = store.previous_view(head.version)
    try:
        if view is None:
            raise ViewLost(f"this replica has no pinned rows of table {store.spec.name!r} at version {head.version}")
        page = view.page(wanted.start, wanted.since if wanted.HasField("since") else None, PAGE_BYTES, wanted.state)
    except (StepGone, ViewLost) as error:
        condition = Condition.CHANGES_GONE if isinstance(error, StepGone) else ""
        return Refusal(
            Reason.GONE,
            str(error),
            condition=condition,
            field="version",
            received=str(head.version),
            version=store.step,
        )
    payload = page.encode()
    return replace(head, payload=payload, crc=crc32c(payload), scalars=())
