"""Checks that the nodes' limits allow all push streams of a model to be open at once.

If some streams could not open, no step could complete. Three operations are rejected if they would cause this: creating
a model, claiming a rank, and draining a node (moving its replicas to other nodes).

Each rank needs one stream per Raft group of its model. For example, 100 ranks of a model with 6 groups on 3 nodes need
at least 200 streams per node. The check assumes the best case, in which leadership is spread evenly. It also assumes
that all nodes have the same limits as this node. The check is not part of the replicated state.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.model.layout import Layout
from paramserver.model.spec import Mode, ModelSpec
from paramserver.server.calls.admission import IDENTITY
from paramserver.server.calls.limits import Limits
from paramserver.server.catalogue.state import ModelId, ModelRecord


class StreamCapacity:
    """Checks models, ranks and drains against the limits. `nodes_of(group)` returns the nodes that host the group."""

    def __init__(self, limits: Limits, nodes_of: Callable[[GroupId], Sequence[NodeId]]) -> None:
        self._limits = limits
        self._nodes_of = nodes_of
        self._claiming: list[tuple[ModelId, int, str]] = []
        """The rank claims in progress, as (model, rank, identity of the caller)."""
        self._identities: dict[ModelId, dict[int, str]] = {}
        """For each model and rank, the identity that last claimed the rank through this node."""

    def check_new(self, spec: ModelSpec, data_groups: Sequence[GroupId]) -> None:
        """Raise `Refusal` if the limits cannot support the minimum number of ranks that a step of the model needs."""
        if spec.mode is not Mode.PUBLISHED:
            nodes = {node for group in data_groups for node in self._nodes_of(group)}
            shards = min(len(data_groups), len(nodes) if spec.tables else Layout(spec).blocks)
            self._check(spec, _needed_ranks(spec), self._led(shards, data_groups))

    @contextlib.contextmanager
    def claiming(self, model: ModelRecord, rank: int) -> Iterator[None]:
        """Track a rank claim while it runs. Raise `Refusal` if it would exceed the node's or the caller's limit."""
        identity = IDENTITY.get()
        if model.spec.mode is not Mode.PUBLISHED:
            holders = self._holders(model) | {rank: identity}
            led = self._led(len(model.groups), model.groups)
            self._check(model.spec, max(len(holders), _needed_ranks(model.spec)), led)
            self._check(model.spec, sum(one == identity for one in holders.values()), led, identity)
        claim = model.model, rank, identity
        self._claiming.append(claim)
        try:
            yield
            self._identities.setdefault(model.model, {})[rank] = identity
        finally:
            self._claiming.remove(claim)

    def check_shrinking(self, model: ModelRecord, before: int, after: int) -> None:
        """Check a change that moves the model's groups from `before` nodes to `after` nodes.

        Raise `Refusal` if the model's ranks would then exceed a limit. A change that does not add streams to the
        busiest node is always allowed.
        """
        led_before, led = (-(-len(model.groups) // max(1, nodes)) for nodes in (before, after))
        if model.spec.mode is Mode.PUBLISHED or led <= led_before:
            return
        holders = self._holders(model)
        try:
            self._check(model.spec, max(len(holders), _needed_ranks(model.spec)), led)
            for identity, ranks in Counter(filter(None, holders.values())).items():
                self._check(model.spec, ranks, led, identity)
        except Refusal as refusal:
            message = f"too few streams on the {after} remaining nodes: {refusal.message}"
            raise Refusal(Reason.CONFLICT, message, hint=refusal.hint) from None

    def keep_only(self, exists: Callable[[ModelId], bool]) -> None:
        """Forget deleted models."""
        self._identities = {model: known for model, known in self._identities.items() if exists(model)}

    def _holders(self, model: ModelRecord) -> dict[int, str]:
        """Map each held or claimed rank to its caller's identity.

        If this node does not know which caller claimed a rank, the identity is an empty string.
        """
        known = self._identities.get(model.model, {})
        holders = {rank: known.get(rank, "") for rank, lease in enumerate(model.leases) if lease.held}
        return holders | {rank: caller for of, rank, caller in self._claiming if of == model.model}

    def _led(self, shards: int, groups: Sequence[GroupId]) -> int:
        """Return how many of the model's groups the busiest node leads, if leadership is spread evenly."""
        nodes = {node for group in groups for node in self._nodes_of(group)}
        return -(-shards // max(1, len(nodes)))

    def _check(self, spec: ModelSpec, ranks: int, led: int, identity: str = "") -> None:
        limits, streams = self._limits, ranks * led
        # Each rank uses one more call, for its stream of leader announcements.
        for needed, what, flag, most in (
            (streams, "push streams", "--streams-max", limits.streams_max),
            (streams + ranks, "calls", "--calls-max", limits.calls_max),
        ):
            allowed = limits.share(most) if identity else most
            if needed > allowed:
                whose, limit, hint = "", f"{flag} is {most}", f"raise {flag}"
                if identity:
                    whose, limit = f" of {identity}", f"one identity may have {allowed} of {flag} {most}"
                    hint += " or --identity-percent"
                raise Refusal(
                    Reason.TOO_LARGE,
                    f"{ranks} ranks{whose} of model {spec.name!r} need {needed} {what} at a node that leads {led} of "
                    f"its groups, but {limit}",
                    field="ranks",
                    hint=f"{hint} on every server, add servers, or use fewer ranks",
                )


def _needed_ranks(spec: ModelSpec) -> int:
    return spec.ranks if spec.mode in (Mode.FIXED, Mode.SSP) else spec.min_workers
