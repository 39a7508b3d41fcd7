"""The asyncio client. It has the same names and arguments as `paramserver`, and its calls are awaited."""

from paramserver.worker.api.aio import Client as Client
from paramserver.worker.api.aio import Connecting as Connecting
from paramserver.worker.api.aio import Handover as Handover
from paramserver.worker.api.aio import Model as Model
from paramserver.worker.api.aio import connect as connect
from paramserver.worker.api.aio_tables import Table as Table
from paramserver.worker.api.aio_tables import Tables as Tables
from paramserver.worker.api.client.locks import AsyncLock as AsyncLock
from paramserver.worker.publish.awaited import Publisher as Publisher
from paramserver.worker.publish.awaited import Subscriber as Subscriber

__all__ = [
    "AsyncLock",
    "Client",
    "Connecting",
    "Handover",
    "Model",
    "Publisher",
    "Subscriber",
    "Table",
    "Tables",
    "connect",
]
