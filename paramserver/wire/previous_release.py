"""The signals that only release 0.12.0 reads, and that this release sends for the sake of a rolling upgrade.

Delete this module and its uses in the release after 0.13.0, and reserve the protobuf fields that it names.
The worker then also needs neither `Push.store_position`, nor the handling of OLDER_SERVER in `api/model/rounds.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.runs import Run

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
NEEDS_GROUPS = ("hyperparameters for each of 0 groups", "a model with parameter groups")
"""The ends of what a leader expects when it rejects a plan because the model has no parameter groups."""
BUNDLE_BLOCKS_MAX = 16
BUNDLE_BYTES_MAX = 3 << 20
"""The limits of an asynchronous push that a leader logs in one entry, counting dense blocks as float32."""


def without_explicit_rates(plan: bytes) -> bytes:
    """Return a valid plan as a worker of 0.12.0 encodes it, so that it can share a step with today's workers."""
    message = pb.StepPlan.FromString(plan)
    message.ClearField("explicit_rates")
    return message.SerializeToString()


def single_blocks(run: Run, numbers: Sequence[int], *, bundle: bool) -> list[Run]:
    """Cut a run into the frames that a leader accepts if its first response lacks `Reply.runs`.

    `numbers` has the number of each block. With `bundle`, the frames share one log entry (`PushHeader.bundled`). That
    needs `Reply.bundles`, and a run within the limits of a bundle. A run with a position must be a bundle.
    """
    plan = without_explicit_rates(run.plan)
    frames = [
        replace(run, block=number, blocks=(block,), plan=plan, bundled=bundle, position=b"", base_version=None)
        for number, block in zip(numbers, run.blocks, strict=True)
    ]
    frames[0].base_version = run.base_version
    frames[-1].bundled, frames[-1].position = False, run.position
    return frames


def joined_bundle(bundle: Run, frame: Run) -> Run:
    """Append a worker's next frame to the run that its bundle has formed so far. The frame must have the next block.

    Such a worker expects a reply per block, each with `Reply.bundles`.
    """
    return replace(frame, block=bundle.block, blocks=(*bundle.blocks, *frame.blocks), base_version=bundle.base_version)
