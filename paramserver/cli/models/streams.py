"""Shows the offsets that `Model.stream` has stored with a model, for `paramserver model show`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from paramserver.cli.text import escape, listing

if TYPE_CHECKING:
    from paramserver.worker.api.client.client import Client

TIMEOUT_S = 5.0


def read(client: Client, name: str) -> dict[str, Any] | None:
    """Return the model's stream as JSON, or None if it has none. Raises the client's errors."""
    from paramserver.wire.offsets import in_order
    from paramserver.worker.api.model.model import components
    from paramserver.worker.api.streams import stored

    with client.model(name, timeout=TIMEOUT_S) as reader:
        handle = components(reader).handle
        progress, _ = handle.calls.start(stored.applied(handle.engine), TIMEOUT_S, f"offsets of {name!r}").result()
    if not progress.source:
        return None
    partitions = [
        {"partition": one, "offset": progress.offsets[one], "lag": progress.lag(one)}
        for one in in_order(progress.offsets)
    ]
    return {"source": progress.source, "skipped_batches": progress.skipped, "partitions": partitions}


def lines(stream: dict[str, Any] | None) -> list[str]:
    if stream is None:
        return []
    rows = [tuple(escape(str(value)) for value in one.values()) for one in stream["partitions"]]
    head = f"stream {escape(stream['source'])}, skipped batches: {stream['skipped_batches']}"
    return ["", head, *listing(("partition", "offset", "lag"), rows)]
