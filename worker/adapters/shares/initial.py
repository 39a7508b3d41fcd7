"""Uploads a new model's initial values from the processes of a group, each of which sends its share of the blocks.

The first process creates the model and holds the initialization lease, which permits uploading the initial values (M3
initial-values-once). That process learns whether values are needed only partway through the call that opens the model.
The opening call therefore runs on a separate thread. Meanwhile, every process waits in a collective call on its
original thread. If the opening call requests the values, each process uploads its share.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import queue
import threading
from collections.abc import Callable, Mapping
from typing import Any

from paramserver.errors import Cancelled, NotFound
from paramserver.numerics.types import Flat
from paramserver.wire.records import Record
from paramserver.worker.adapters.shares.connections import Connections
from paramserver.worker.adapters.shares.share import Share
from paramserver.worker.api.client.client import Client
from paramserver.worker.checkpoint.contents import initial_rows
from paramserver.worker.checkpoint.load import Loader
from paramserver.worker.cluster.catalogue import Description
from paramserver.worker.push.initial_values import Sender, SentByCaller
from paramserver.worker.transport.refusals import LeaseGone


def with_values[T](
    connections: Connections,
    function: Callable[[SentByCaller], T],
    values: Callable[[Share], Flat],
    timeout: float | None,
    *,
    with_state: bool = False,
    gather: Callable[[], Mapping[str, Any]] = dict,
) -> T:
    """Call `function` in the first process, and return its result in all processes.

    `function` receives a `SentByCaller`, which it passes on as the model's initial values. Whenever those values are
    requested, every process uploads its share.

    Args:
        values: Returns this process's share. All processes call it together.
        with_state: Whether to send the optimizer's initial state too, which is required when replacing a model.
        gather: Returns all complete tensors in the first process. All processes call it together.
    """
    group, events = connections.group, queue.SimpleQueue[dict[str, Any]]()
    event: dict[str, Any] = {}

    async def request(model: Description, epoch: int) -> None:
        events.put({"model": model, "epoch": epoch, "reply": (reply := concurrent.futures.Future[None]())})
        await asyncio.wrap_future(reply)

    def gathered() -> Mapping[str, Any]:
        events.put({"gather": True, "reply": (reply := concurrent.futures.Future[Mapping[str, Any]]())})
        return reply.result()

    def run() -> None:
        try:
            events.put({"result": function(SentByCaller(request, gathered))})
        except BaseException as error:
            events.put({"error": error})

    def next_event() -> dict[str, Any]:
        event.clear()
        event.update(events.get())
        if "error" in event:
            raise event["error"]
        return {key: event[key] for key in ("result", "epoch", "gather") if key in event}

    if group.leads:
        threading.Thread(target=run, name="paramserver-opening", daemon=True).start()
    while "result" not in (found := group.decide(next_event)):
        failure: Exception | None = Cancelled("the initial values were not sent")
        tensors = None
        try:
            if "gather" in found:
                tensors, failure = gather(), None
                continue
            share, model = connections.divide(lambda: event["model"])
            lost = _send(connections, share, model, found["epoch"], values(share), timeout, with_state=with_state)
            failure = LeaseGone(lost) if lost else None
        finally:
            if group.leads:
                with contextlib.suppress(concurrent.futures.InvalidStateError):  # The call may have timed out.
                    event["reply"].set_exception(failure) if failure else event["reply"].set_result(tensors)
    result: T = found["result"]
    return result


def _send(
    connections: Connections,
    share: Share,
    model: Description,
    epoch: int,
    values: Flat,
    timeout: float | None,
    *,
    with_state: bool,
) -> str:
    """Upload all shares. Return an empty string on success, or else the reason why the lease was lost."""

    async def send(client: Client) -> str:
        slots = model.spec.optimizer.first_state(share.elements)[0] if with_state else ()
        for part, array in enumerate((values, *slots)):
            scalars = initial_rows(share.layout) if with_state and not part else None
            sender = Sender(client._cluster, model, epoch, client._catalogue, part=part, scalars=scalars)
            try:
                await sender.send(client._network, client._routes, share.addressed(array), share.layout)
            except (LeaseGone, NotFound) as error:
                return error.cause
        return ""

    def own() -> str:
        if not share.shards:
            return ""
        calls, what = connections.client._calls, f"sending the initial values of {model.spec.name!r}"
        return calls.result(calls.start(send(connections.client), timeout, what))

    return max(connections.group.collect(own))


def load(
    client: Client, model: Description, values: SentByCaller, record: Record, timeout: float | None
) -> Description:
    """Replace a model with a new generation that starts at step 0, with these values and this record."""
    loader = Loader(
        network=client._network, cluster=client._cluster, routes=client._routes, catalogue=client._catalogue
    )
    work = loader.start_over(model, values, record)
    return client._calls.result(client._calls.start(work, timeout, f"loading weights into {model.spec.name!r}"))
