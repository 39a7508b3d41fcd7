"""Checks and records the number of replicas per group (I17 one-replica-count).

The number is only a record. `healing.py` grows or shrinks the groups, whether or not a client waits. The functions are
pure.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId
from paramserver.server.catalogue.bootstrap import REPLICA_COUNTS, REPLICAS_MIN
from paramserver.server.catalogue.placement import planning
from paramserver.server.catalogue.placement.balance import Balance, Voters
from paramserver.server.catalogue.placement.observations import Survey
from paramserver.server.catalogue.placement.planning import Actions, listed, nodes_of
from paramserver.server.catalogue.placement.records import GroupMembers, GroupShrunk, Placement, Reshape


@dataclass(frozen=True, slots=True)
class SetReplicas:
    replicas: int


def command(replicas: int) -> Reshape:
    return Reshape(f"keep {replicas} replicas", replicas=replicas)


def decide(placement: Placement, survey: Survey, replicas: int) -> Actions:
    """Return the command that records the number, and a forecast of its effects. Raises `Refusal`."""
    if replicas not in REPLICA_COUNTS:
        raise invalid("replicas", " or ".join(map(str, REPLICA_COUNTS)), replicas)
    # A repeated request succeeds while a node is down. Without enough nodes, its caller would wait in vain.
    staying = [node for node in placement.nodes.values() if node.state not in planning.LEAVING]
    if placement.replicas == replicas <= len(staying):
        return Actions(steps=(f"nothing: the cluster is already set to {replicas} replicas",))
    wished, layout = replace(placement, replicas=replicas), planning.layout_of(placement, survey)
    # A busy node can miss the survey. It counts for the forecast if any peer still hears it.
    survey = replace(survey, up=survey.up.union(*survey.connected.values()))
    hosts = planning.hosts_of(wished, survey)
    balance = planning.balance_of(wished, survey, hosts, layout)
    if len(balance.targets) < replicas >= placement.replica_count:
        down = [node for node, host in hosts.items() if not host.up and not host.leaving]
        raise Refusal(
            Reason.QUORUM,
            f"{replicas} replicas need {replicas} nodes, but only {len(balance.targets)} can hold replicas"
            + f" ({nodes_of(down)} not responding)" * bool(down),
            condition=Condition.NODE_SILENT if down else "",
            hint="start a server with --join-cluster, or run paramserver node add N=host:port",
        )
    final = {group: _resized(balance, survey, group, voters, replicas) for group, voters in layout.items()}
    changed = [group for group in sorted(layout) if final[group] != layout[group]]
    steps = [f"record that each group has {replicas} replicas"]
    steps += [f"group {group}: go from {len(layout[group])} to {len(final[group])} replicas" for group in changed]
    if balance.can_spread(REPLICAS_MIN) and not balance.can_spread(replicas):
        largest = balance.describe_fullest_domain(tuple(balance.targets))
        steps.append(f"warning: afterwards, the loss of {largest} would stop groups {listed(sorted(layout))}")
    return Actions(command(replicas), steps=tuple(steps), arithmetic=planning.unchanged(survey), layout=final)


def _resized(balance: Balance, survey: Survey, group: GroupId, voters: Voters, replicas: int) -> Voters:
    """Return the voters that the group could have. Raises `Refusal` if the nodes lack room for them."""
    if len(voters) > replicas:
        return balance.shrunk(voters)
    while len(voters) < replicas <= len(balance.targets):
        free = [node for node in balance.targets if node not in voters]
        if (best := balance.best_move(group, (0,), free)) is None:
            raise planning.no_room(survey, balance.used, balance.on_disk, group, free)
        balance.count(group, 0, best[2])
        voters = (*voters, best[2])
    return voters


def unrecorded_shrinks(placement: Placement, survey: Survey) -> Iterator[GroupShrunk]:
    """Yield the records with which the directory stops sending clients to the voters that groups have dropped."""
    if not placement.replicas:  # Only the metadata group has shrunk, and servers of 0.12.0 may be present.
        return
    for group, observed in sorted(survey.groups.items()):
        known = placement.groups.get(group)
        if known is None or known.index >= observed.index or not (observed.serving and observed.settled):
            continue
        if len(observed.configuration.voters) < len(known.configuration.voters):
            yield GroupShrunk(group, GroupMembers(observed.index, observed.configuration))
