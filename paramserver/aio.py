"""The asyncio client. It has the same names and arguments as `paramserver`, and its calls are awaited."""

from paramserver.worker.aio import Client as Client
from paramserver.worker.aio import Connecting as Connecting
from paramserver.worker.aio import Handover as Handover
from paramserver.worker.aio import Model as Model
from paramserver.worker.aio import connect as connect
from paramserver.worker.aio_tables import Table as Table
from paramserver.worker.aio_tables import Tables as Tables
from paramserver.worker.locks import AsyncLock as AsyncLock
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
