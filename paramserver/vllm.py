"""Load published weights into a running vLLM.

If this package is installed alongside vLLM, vLLM finds a weight transfer backend named "paramserver" automatically.
"""

import contextlib
import logging
from typing import Any

__all__ = ["update"]

BACKEND = "paramserver"
TIMEOUT_S = 300.0
"""The timeout to assume if the client has none. It is the default of vLLM's HTTP client."""
PULL_SHARE = 0.9
"""The fraction of the client's timeout that vLLM's workers may spend pulling weights. The workers therefore time out
before the client does, and the caller learns the outcome.
"""


def register() -> None:
    """Register the backend in this process. vLLM calls this at startup, even if it does not use the backend."""
    try:
        from vllm.distributed.weight_transfer import WeightTransferEngineFactory

        WeightTransferEngineFactory.register_engine(BACKEND, "paramserver.worker.adapters.vllm", "Engine")
    # The backend is already registered, or this vLLM lacks the interface. vLLM must start in both cases.
    except Exception as error:
        logging.getLogger("paramserver").debug("the vLLM backend was not registered: %r", error)


def update(client: Any, version: int, *, timeout: float | None = None) -> None:
    """Make all workers of a vLLM instance load a published version.

    First every worker pulls the version and checks its names and shapes. No worker changes its weights unless all of
    them succeed.

    Args:
        client: One of vLLM's weight sync clients (HTTP or Ray), after
            `init_weight_transfer_engine({"servers": ..., "name": ...})`.
        version: The version to load. It must be published already, and still be kept.
        timeout: Seconds that workers may spend pulling. The default and the limit is 90% of the client's own timeout.
            If the client has none, the default is 270.

    Raises:
        Exception: Whatever the client raises. With the HTTP client, the cause is in vLLM's log.
    """
    limit = getattr(client, "timeout", None)
    limit = limit if isinstance(limit, int | float) else None
    if timeout is None or (limit is not None and timeout > PULL_SHARE * limit):
        timeout = PULL_SHARE * (limit or TIMEOUT_S)
    client.start_weight_update()
    intact = True
    try:
        client.update_weights({"version": version, "timeout": timeout, "load": False})
        intact = False
        client.update_weights({"version": version, "timeout": timeout})
    except BaseException:
        with contextlib.suppress(Exception):
            # The update is still open on the workers that did not fail. Close it, or they would reject the next update.
            client.finish_weight_update()
        if intact:
            # The old weights are intact, but after a failed update vLLM 0.35 reports "not ready" until another update
            # succeeds. Run an empty update to make it ready again.
            with contextlib.suppress(Exception):
                client.start_weight_update()
                client.finish_weight_update()
        raise
    client.finish_weight_update(weight_version=str(version))
