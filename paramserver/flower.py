"""The Flower integration. `Durable` lets a strategy survive the loss of its ServerApp.

It needs `pip install 'paramserver[flower]'`.
"""

try:
    from paramserver.worker.adapters.flower.durable import Durable as Durable
except ModuleNotFoundError as error:
    if error.name != "flwr":
        raise
    raise ImportError("paramserver.flower needs Flower: pip install 'paramserver[flower]'") from None

__all__ = ["Durable"]
