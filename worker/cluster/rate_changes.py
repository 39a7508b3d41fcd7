"""Changes a model's learning rate in a way that every rank, and a restarted script, can repeat."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from paramserver.common.conditions import Condition
from paramserver.errors import FailedPrecondition
from paramserver.numerics.types import float32
from paramserver.worker.cluster.catalogue import Catalogue, Description
from paramserver.worker.transport.retry import Backoff, BackoffOptions


async def change_rate(
    catalogue: Catalogue,
    opened: Description,
    rate: float,
    step: int | None,
    reached: Callable[[], Awaitable[int]] | None,
) -> int:
    """Use `rate` from `step` on, unless the model has had this change. Return the first step that uses the rate.

    `opened` is the model as the handle found it. `reached` returns the highest version of its blocks. Without it, a
    step in the past raises FailedPrecondition.
    """
    rate, backoff = float32(rate), Backoff(BackoffOptions())
    rates = (await catalogue.describe_again(opened)).rates if (step, rate) in opened.rates else ()
    while step is None or dict(rates).get(step) != rate:
        try:
            return await catalogue.set_learning_rate(opened, rate, step)
        except FailedPrecondition as error:
            if error.condition == Condition.RATE_UNDER_WAY:
                await asyncio.sleep(backoff.next_s())
                rates = (await catalogue.describe_again(opened)).rates
                continue
            if step is None or reached is None or error.field != "from_step":
                raise
            rates, version = (await catalogue.describe_again(opened)).rates, await reached()
            # The servers postpone a change if training passes its step during the call.
            first = min((at for at, _ in rates if step <= at <= version), default=step)
            if (first, rate) in rates:
                return first
            # Checkpoints and a full history omit the changes that a later one has superseded.
            if opened.rates and step < min(opened.rates)[0] <= version:
                return step
            raise
    return step
