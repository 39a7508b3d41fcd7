"""Formats the stored results of benchmarks that have no report module, for `python -m tools.tables write`."""

from __future__ import annotations

from typing import Any, TypeAlias

from benchmarks.common.markdown import grid, sourced

Result: TypeAlias = dict[str, Any]


def codecs(result: Result) -> str:
    """Return the table of codec sizes and losses. `benchmarks.kernels` reports the encoding times."""
    head = ("Codec", "Bytes of a 1 MiB block", "Mean held-out loss", "Range")
    rows = [
        (
            *(row[key] for key in ("codec", "bytes", "mean_loss")),
            f"{min(row['losses'])} to {max(row['losses'])}",
            row.get("mean_loss_as_log_codec"),
        )
        for row in result["rows"]
    ]
    return sourced(grid((*head, "Mean as `log_codec`"), rows), result)
