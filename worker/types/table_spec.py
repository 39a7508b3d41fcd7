"""Defines `table()`, which describes an embedding table for a new model."""

from __future__ import annotations

from typing import Literal

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.numerics.tables.optimizers import RowOptimizer
from paramserver.numerics.tables.spec import TableSpec, described


def table(
    dim: int,
    optimizer: RowOptimizer,
    *,
    max_rows: int,
    admit_after: int = 1,
    expire_after_steps: int | None = None,
    init_scale: float = 0.01,
    seed: int | None = None,
    buckets: int | None = None,
    when_full: Literal["raise", "drop"] = "raise",
) -> TableSpec:
    """Describe a sparse embedding table, in which every int64 is a key.

    A key gets a row when a step first updates it. Until then, and after its row expires, it reads as its initial value.

    Args:
        dim: The number of float32 values in a row.
        optimizer: `sgd`, `adagrad`, `rowwise_adagrad`, `adam` or `ftrl`. It updates only the rows that a step touches,
            so `adam` behaves like `torch.optim.SparseAdam`.
        max_rows: The number of rows to reserve memory for. You can raise the limit later. It is exact below 32,768
            rows. A larger table may admit up to 5% more, because each bucket has headroom.
        admit_after: The number of occurrences, up to 255, at which a key gets a row. Earlier gradients are dropped.
            The servers keep counts for about the last `2 * max_rows` keys that are waiting for a row. Fewer than one
            key in a million is admitted too early.
        expire_after_steps: Evict a row that this many consecutive steps have not updated. Steps without a gradient
            for the table do not count. By default rows never expire.
        init_scale: Initial values are uniform between `-init_scale` and `init_scale`.
        seed: Determines the initial values, together with the key. The default is derived from the table's name.
        buckets: The number of hash ranges that are spread over the data groups, a power of two up to 256. The default
            gives each bucket at least 16,384 rows. More buckets need more headroom.
        when_full: What happens to a step whose new keys do not fit. With "raise", the step fails with `TableFull`, and
            you can resume it after raising `max_rows`. With "drop", the step succeeds, and the gradients of those keys
            are lost.

    Returns:
        The description to pass in `tables=` when you create a model.

    Raises:
        InvalidArgument: An argument is invalid. The message lists each one.
    """
    spec = described(
        dim,
        optimizer,
        max_rows=max_rows,
        admit_after=admit_after,
        expire_after_steps=expire_after_steps,
        init_scale=init_scale,
        seed=seed,
        buckets=buckets,
        when_full=when_full,
    )
    if problems := spec.validate():
        raise InvalidArgument(listed(problems))
    if expire_after_steps == 0:
        raise InvalidArgument("table.expire_after_steps 0", "expected at least 1, or None for rows that never expire")
    return spec
