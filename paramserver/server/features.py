"""Names the features that a cluster may use only when every node supports them.

During a rolling upgrade, servers of this release and of the previous one run together. The handshake rejects any older
server (`why_too_old`). A command must not enter a log if a server of the previous release cannot apply it. Before
proposing a command that needs a feature, the caller therefore calls `require`.

Nodes report their features when they connect (`announcement`), and the metadata group records each report. Once a
feature is in use, the transport rejects any node that lacks it. Each optimizer and codec is a feature too, under its
own name. The names are sent to peers and stored on disk, so they must never change.

Features are separate from the digests in `known_answers.py`, so that testing for a feature does not import the
self-check. A feature without arithmetic needs a name in `COMMAND_FEATURES`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.common.listing import listed
from paramserver.consensus.core.interface import NodeId
from paramserver.model.spec import ModelSpec
from paramserver.wire import previous_release

RELEASE = "release 0.13.0"
"""Reported by every server from 0.13.0 on, so that the next release can require it in place of a list of features."""
OMITTED = "omitted tensors"
"""Updates that leave some tensors of a block unchanged, in a model without parameter groups."""
BARRIER_JOBS = "jobs of barriers"
"""The job that has passed a barrier. Older servers ignore it, so it is never required."""
STARTS_OPEN = "starts open"
"""Reported by a server without `--start-closed`, so that any leader knows the flags of its peers. Nodes store only the
features that they have themselves, which is why the name is negated. It is never required.
"""
GUARDED_LOADS = "guarded loads"
"""The field `ModelOpened.replacement`. Until all nodes have this, only the leader checks what a load may replace."""
OWNERS = "recorded owners"
"""The field `ModelSpec.internal`. Older servers ignore it, so it is never required."""
FULL_TABLES = "full tables"
"""Tables that reject an update which does not fit, and tables with `when_full="drop"`."""
RUNS = "runs of blocks"
"""Updates of several consecutive blocks, and batches for synchronous models. Until then, each block has an entry."""
ALL_PLANS = "plans of all models"
"""Hyperparameters and clipping in a model without parameter groups, and changes of the rate in a model with them."""
LARGE_STATE = "large tracked state"
"""The keys of a large record's parts, which do not count toward a model's limit on keys."""
SCALARS = "scalars"
"""The command `AddScalars`. Until all nodes have it, the metadata group's leader keeps the curves in memory."""
REPLICA_COUNT = "variable replication"
"""The field `Reshape.replicas`, and the command `GroupShrunk`."""

COMMAND_FEATURES = (
    RELEASE,
    OMITTED,
    BARRIER_JOBS,
    GUARDED_LOADS,
    OWNERS,
    FULL_TABLES,
    RUNS,
    ALL_PLANS,
    LARGE_STATE,
    SCALARS,
    REPLICA_COUNT,
)
"""The features without arithmetic that this server always reports. `known_answers.py` names those with arithmetic."""
NEVER_REQUIRED = frozenset({RELEASE, BARRIER_JOBS, STARTS_OPEN, OWNERS})
"""The features without which a node can still hold any replica."""
KNOWN_TO_ALL = frozenset(
    {
        *("sgd", "momentum", "adam", "adamw", "adagrad", "rmsprop", "replace"),
        *("fp32", "bf16", "fp16"),
        *("fixed", "elastic", "published", "rounds", "asp", "ssp"),
    }
)
"""The optimizers, codecs and modes of the minimum version. Every server has them, whatever is on record about it."""


def is_supported(features: Collection[str]) -> bool:
    """Return whether a node with these features runs at least the minimum version (I14 minimum-version)."""
    return RELEASE in features or previous_release.FEATURES.issubset(features)


def why_too_old(features: Collection[str]) -> str:
    """Return the end of the handshake's rejection of a node with these features, or an empty string."""
    if is_supported(features):
        return ""
    return (
        "runs a release before 0.12.0, which cannot run together with 0.13.0; upgrade all servers to 0.12.0 first, or "
        "stop all servers and start them with 0.13.0"
    )


def needed(spec: ModelSpec) -> list[str]:
    """Return the features that a node needs to apply this model's updates, except those that every server has."""
    names = (spec.optimizer.kind, spec.log_codec.name.lower(), spec.mode.name.lower())
    has_full_tables = any(table.drops for table in spec.tables)
    return [name for name in names if name not in KNOWN_TO_ALL] + [FULL_TABLES] * has_full_tables


def require(feature: str, lacking: Callable[[str], Sequence[NodeId]], what: str) -> None:
    """Raise `Refusal` if some node may lack the feature that `what` needs.

    `lacking` looks a feature up in the nodes' reports (`NodeFeatures.lacking`).
    """
    if nodes := listed((f"node {node}" for node in lacking(feature)), ", "):
        raise Refusal(
            Reason.CONFLICT,
            f"{what} needs {feature}, which {nodes} may lack: it runs an older version, or has not been reachable",
            condition=Condition.OLDER_SERVER,
            feature=feature,
            hint=f"upgrade or start {nodes} with this server's version",
        )


def announcement(digests: Mapping[str, bytes], *, start_closed: bool = False) -> dict[str, bytes]:
    """Encode this server's features for its peers, given the `digests` of its arithmetic.

    The peer protocol has no list of features. It has only the map `known_answers` from names to 16-byte digests.
    Released servers treat each name in that map as a feature, and reject a peer whose digest for a name differs from
    their own. A feature without arithmetic is therefore sent with a constant in place of a digest. That constant must
    never change.
    """
    names = [*sorted(previous_release.FEATURES), *COMMAND_FEATURES]
    if not start_closed:
        names.append(STARTS_OPEN)
    return {**digests, **dict.fromkeys(names, (1).to_bytes(16, "big"))}
