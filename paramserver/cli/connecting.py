"""Connects a command to the servers through the client library, and converts that library's errors."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

from paramserver.cli import codes, flags
from paramserver.cli.codes import CommandError
from paramserver.cli.text import SENTENCE_MAX, escape

if TYPE_CHECKING:
    from paramserver.worker.api.client.client import Client

ALLOW_STALE_ADVICE = "to accept old data without a majority, pass --allow-stale"
UNCONFIRMED_NOTICE = "no majority of the servers has confirmed these values, so they may be old"


@contextlib.contextmanager
def connected(values: flags.Values, timeout_s: float | None = None) -> Iterator[Client]:
    """Yield a client that is connected to --servers, and convert its errors into a `CommandError`.

    `timeout_s` is the client's default timeout for calls. It defaults to --timeout.
    """
    import paramserver

    with told(), paramserver.connect(values["servers"], timeout=timeout_s or values["timeout"]) as client:
        yield client


@contextlib.contextmanager
def connected_as_operator(values: flags.Values, timeout_s: float | None = None) -> Iterator[Client]:
    """Like `connected`, but a closed cluster serves the client too, so that an operator can complete a restore."""
    from paramserver.net.access import Access
    from paramserver.worker.api.client.client import set_access

    with connected(values, timeout_s) as client:
        set_access(client, Access.OPERATOR)
        yield client


@contextlib.contextmanager
def told(*, offers_stale: bool = False) -> Iterator[None]:
    """Convert errors of the client library into a `CommandError` with the matching exit code.

    With `offers_stale`, the hint of a read that has timed out names --allow-stale.
    """
    from paramserver import errors
    from paramserver.worker.types.consistency import STALE_ADVICE

    try:
        yield
    except errors.ParameterServerError as error:
        hint = error.hint.replace(f"; {STALE_ADVICE}", f"; {ALLOW_STALE_ADVICE}" if offers_stale else "")
        code = codes.REFUSED
        if isinstance(error, errors.InvalidArgument | errors.NotFound):
            code = codes.USAGE
        elif isinstance(error, errors.Unavailable | errors.DeadlineExceeded):
            code = codes.UNREACHABLE
        elif isinstance(error, errors.CheckpointError):
            code = codes.CHECK_FAILED
        raise CommandError(escape(error.cause, SENTENCE_MAX), escape(hint, SENTENCE_MAX), code=code) from None
