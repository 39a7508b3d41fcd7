"""Lets a test close a handle in the middle of a push, and still release its rank."""

from paramserver.worker.api.model.model import steps_of


def abandon_push(model):
    """Keep `close()` from waiting for the last push, as if the script had given up waiting for it."""
    if (future := steps_of(model).pending) is not None:
        future._observed = True
