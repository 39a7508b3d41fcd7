"""The signals that only release 0.12.0 reads, and that this release sends for the sake of a rolling upgrade.

Delete this module and its uses in the release after 0.13.0, and reserve the protobuf fields that it names.
"""

from __future__ import annotations

from typing import Any

FEATURES = frozenset(
    {
        "asp",
        "batched pushes",
        "bundled pushes",
        "chosen groups",
        "closed clusters",
        "cluster facts",
        "compared CRCs",
        "cut",
        "discard parts",
        "fenced edits",
        "joining",
        "locks",
        "more than 64 ranks",
        "named tables",
        "overflowed checkpoints",
        "parts",
        "published",
        "recorded changes",
        "recorded drains",
        "relays",
        "restored",
        "shifted tables",
        "ssp",
        "stripes",
        "undo records",
        "unfinished steps",
        "verdicts",
    }
)
"""The features without arithmetic that every server of 0.12.0 reports. Each earlier release lacks some of them.

A server of 0.12.0 rejects a peer that does not report one of them, or else stops using that feature.
"""
STREAM_OPEN: dict[str, Any] = {"holds": True, "returns_sums": True}
"""Fields of a stream's first response. Without them, a client releases no clipped step, and `local_update` fails."""
NODE_STATUS: dict[str, Any] = {"can_rebalance": True}
"""Fields of `NodeStatus`. Without them, the metadata group's leader rejects a rebalance."""
DIRECTORY: dict[str, Any] = {"repeats": True}
"""Fields of `Directory`. Without them, a server that is cut off trusts its access tokens forever."""
