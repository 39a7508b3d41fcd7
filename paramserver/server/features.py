"""Names the features that a cluster may use only when every node supports them.

During a rolling upgrade, old and new servers run together. A command must not enter a log if an old server cannot apply
it. Before proposing a command that needs a feature, the caller therefore checks with `nodes_without` that no node with
replicas lacks it.

Nodes report their features when they connect (`announcement`), and the metadata group records each report. Once a
feature is in use, the transport rejects any node that lacks it. Each optimizer and codec is a feature too, under its
own name. The names are sent to peers and stored on disk, so they must never change.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.common.listing import listed
from paramserver.consensus.core.interface import NodeId
from paramserver.model.spec import RANKS_DEFAULT, ModelSpec
from paramserver.wire import previous_release

RELEASE = "release 0.13.0"
"""Reported by every server from 0.13.0 on, so that the next release can require it in place of a list of features."""

# Features that add arithmetic. `known_answers.py` computes a digest for each.

SUMS = "sums"
"""The sum of gradients over all ranks (`paramserver/numerics/sum_tree.py`)."""
ELASTIC = "elastic"
"""Elastic models, which sum over the ranks that are present."""
ROUNDS = "rounds"
"""Models that train in rounds, which use a weighted sum."""
GROUPS = "parameter groups"
"""Parameter groups, gradient clipping, buffers, gathered values and tracked state."""
TABLES = "tables"
"""Models with embedding tables."""
REVISED_TABLES = "revised tables"
"""The command `ReviseTables`, which upgrades a model's embedding tables. The upgraded tables support a changing
learning rate. Also, their rows do not age toward expiry during a step in which the table receives no gradient.
"""

# Features that add only commands or fields.

PUBLISHED = "published"
"""Published weights."""
RESTORED = "restored"
"""Restoring a model's history of rounds and epochs from a backup."""
CUT = "cut"
"""Pinning many models at once for a backup, and publishing deltas."""
PARTS = "parts"
"""Two operations on weights that several processes publish in parts. The first rolls back all parts together. The
second keeps each part for as long as the complete version is kept.
"""
DISCARD = "discard parts"
"""Discarding published parts that are newer than the newest complete version."""
UNFINISHED = "unfinished steps"
"""Loading a checkpoint that contains an unfinished step."""
OVERFLOWED = "overflowed checkpoints"
"""Loading a checkpoint whose dense weights or optimizer state are not finite."""
LOCKS = "locks"
"""Locks and barriers."""
STRIPES = "stripes"
"""Striped models (blocks assigned to groups round-robin), staged sums, and returning sums to the workers."""
MANY_RANKS = "more than 64 ranks"
"""Models with more than 64 ranks."""
SHIFTED_TABLES = "shifted tables"
"""Shifted embedding tables. A table's keys are split into ranges, which are spread over the model's shards. In a
shifted table, the first range is not stored in the first shard.
"""
NAMED_TABLES = "named tables"
"""Tables with members, the command `EditRows`, and loads that change a model's spec."""
FENCED_EDITS = "fenced edits"
"""The command `FenceEdits`. Until all nodes have this, a change does not send it."""
OMITTED = "omitted tensors"
"""Updates that leave some tensors of a block unchanged, in a model without parameter groups."""
BARRIER_JOBS = "jobs of barriers"
"""The job that has passed a barrier. Older servers ignore it, so it is never required."""
HISTORY = "recorded changes"
"""The history of a model's changes, and the optimizer state of layers and tables that a change added or reset."""
TABLE_UNDO = "undo records"
"""Snapshots that keep what the last step of a table replaced, so that an unfinished step does not prevent a save."""
VERDICTS = "verdicts"
"""The message `FitnessReport`. Nodes send it only to peers that have this feature, so it is never required."""
COMPARED_CRCS = "compared CRCs"
"""Comparing the CRCs of weights instead of digests. Nodes do so only while all have this, so it is never required."""
CLOSED_CLUSTERS = "closed clusters"
"""Clusters that reject workers until they are opened. Nodes need this only while the cluster is closed."""
STARTS_OPEN = "starts open"
"""Reported by a server without `--start-closed`, so that any leader knows the flags of its peers. Nodes store only the
features that they have themselves, which is why the name is negated. It is never required.
"""
CLUSTER_FACTS = "cluster facts"
"""The cluster's random id, and the other records of `placement/facts.py`. Older servers ignore them."""
JOINING = "joining"
"""Servers that join automatically. An older metadata leader would admit none, and remove none that has expired."""
CHOSEN_GROUPS = "chosen groups"
"""Models with tables that use only some of the data groups."""
BATCHES = "batched pushes"
"""Log entries with several pushes to an asynchronous model."""
BUNDLES = "bundled pushes"
"""Log entries with several blocks of an asynchronous push, or with its position."""
DRAINS = "recorded drains"
"""A metadata leader that works off recorded drains. Until all nodes have this, a drain starts all its moves at once."""
RELAYS = "relays"
"""The call `Relay`. Nodes send it only to peers that have this feature, so it is never required."""
GUARDED_LOADS = "guarded loads"
"""The field `ModelOpened.replacement`. Until all nodes have this, only the leader checks what a load may replace."""
OWNERS = "recorded owners"
"""The field `ModelSpec.internal`. Older servers ignore it, so it is never required."""
FULL_TABLES = "full tables"
"""Tables that reject an update which does not fit, and tables with `when_full="drop"`."""
ASYNCHRONOUS = ("asp", "ssp")
"""Models in the two asynchronous modes."""

COMMAND_FEATURES = (
    *(PUBLISHED, RESTORED, CUT, PARTS, DISCARD, UNFINISHED, LOCKS, STRIPES, MANY_RANKS, SHIFTED_TABLES),
    NAMED_TABLES,
    FENCED_EDITS,
    OMITTED,
    BARRIER_JOBS,
    HISTORY,
    TABLE_UNDO,
    OVERFLOWED,
    VERDICTS,
    COMPARED_CRCS,
    CLOSED_CLUSTERS,
    CLUSTER_FACTS,
    JOINING,
    CHOSEN_GROUPS,
    BATCHES,
    BUNDLES,
    DRAINS,
    RELAYS,
    GUARDED_LOADS,
    OWNERS,
    FULL_TABLES,
    RELEASE,
    *ASYNCHRONOUS,
)
NEVER_REQUIRED = frozenset(
    {BARRIER_JOBS, VERDICTS, COMPARED_CRCS, STARTS_OPEN, CLUSTER_FACTS, JOINING, DRAINS, RELAYS, OWNERS, RELEASE}
)
"""The features without which a node can still hold any replica."""
KNOWN_TO_ALL = frozenset({"sgd", "momentum", "adam", "fp32", "bf16", "fp16", "fixed"})
"""The features that predate negotiation, so every server has them. Never add to this set."""


def is_supported(features: Collection[str]) -> bool:
    """Return whether a node with these features runs at least the minimum version, which is the previous release."""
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
    return (
        [name for name in names if name not in KNOWN_TO_ALL]
        + [GROUPS] * bool(spec.param_groups)
        + [TABLES] * bool(spec.tables)
        + [MANY_RANKS] * (spec.ranks > RANKS_DEFAULT)
        + [NAMED_TABLES] * any(table.members for table in spec.tables)
        + [FULL_TABLES] * any(table.drops for table in spec.tables)
        + [HISTORY] * spec.needs_history
        + [SHIFTED_TABLES] * any(table.shift for table in spec.tables)
    )


def nodes_without(feature: str, lacking: Callable[[str], Sequence[NodeId]]) -> str:
    """Return the nodes that may lack `feature`, such as "node 2, node 3", or "" if every node has it.

    `lacking` looks a feature up in the nodes' reports (`NodeFeatures.lacking`).
    """
    return listed((f"node {node}" for node in lacking(feature)), ", ")


def require(feature: str, lacking: Callable[[str], Sequence[NodeId]], what: str) -> None:
    """Raise `Refusal` if some node may lack the feature that `what` needs."""
    if nodes := nodes_without(feature, lacking):
        raise older_server(feature, nodes, what)


def older_server(feature: str, nodes: str, what: str) -> Refusal:
    """Return the error for `what`, which needs a feature that these nodes may lack."""
    return Refusal(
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
    names = COMMAND_FEATURES if start_closed else (*COMMAND_FEATURES, STARTS_OPEN)
    return {**digests, **dict.fromkeys(names, (1).to_bytes(16, "big"))}
