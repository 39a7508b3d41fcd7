"""Responds to a `Lookup` that asks for a page of a pinned table instead of keys (R4 pinned-step)."""

from __future__ import annotations

from dataclasses import replace

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.server.shard.tables.shard import TableShard
from paramserver.server.shard.tables.store.row_store import StepGone, ViewLost
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import PAYLOAD_BYTES_MAX, BlockFrame

PAGES_THREAD = "pages"
"""Sorting a part's rows must not delay lookups."""
PAGE_BYTES = PAYLOAD_BYTES_MAX - 4096


def read_page(shard: TableShard, wanted: pb.PageRequest, head: BlockFrame) -> list[BlockFrame] | Refusal:
    """One frame with the page at the version of `head`."""
    stores, views, pin = shard.stores, shard.pinned_views, shard.info.steps.pin
    if wanted.table >= len(stores):
        return invalid("page.table", f"less than {len(stores)}", wanted.table)
    store = stores[wanted.table]
    view = views[wanted.table] if views and views[0].step == head.version else None
    if view is None and pin is not None and head.version == pin.step - 1:
        view = store.previous_view(head.version)  # the job ended before all blocks had the pinned version
    try:
        if view is None:
            raise ViewLost(f"this replica has no pinned rows of table {store.spec.name!r} at version {head.version}")
        page = view.page(wanted.start, wanted.since if wanted.HasField("since") else None, PAGE_BYTES, wanted.state)
    except (StepGone, ViewLost) as error:
        return Refusal(Reason.GONE, str(error), field="version", received=str(head.version), version=store.step)
    payload = page.encode()
    return [replace(head, payload=payload, crc=crc32c(payload), scalars=())]
