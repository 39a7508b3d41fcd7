"""Gives faults access to the cluster: finds their targets, sends admin requests, and waits for recovery.

A target such as a leader is looked up when the fault is injected, and chosen randomly among the nodes with that role.
Polling is slow enough that it does not overload the cluster.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar

from paramserver.admin import status
from paramserver.admin.requests import Admin, AdminError, ClusterView
from paramserver.admin.stopped_groups import stopped
from paramserver.lab.chaos.load import DIGITS, Load
from paramserver.lab.cluster import CATALOGUE_GROUP, WAITING, Cluster
from paramserver.processes.errors import DeadlinePassed, Died, ProcessError
from paramserver.processes.patience import Patience

T = TypeVar("T")
BEHIND_MAX = 20
"""A replica counts as caught up if it lags by at most this many log entries."""
BEHIND_S = 5.0
"""A large model keeps many more entries in flight, so the entries of the last seconds may then be missing too."""
POLL_S = 0.1
ASK_S = 1.0
CHANGE_S = 60.0
REPAIR_S = 20.0
"""How long a restarted node may take to recover before it is replaced with an empty data directory."""


@dataclass(frozen=True, slots=True)
class Draw:
    """The random parameters of one fault. `choice` returns a new, identically seeded generator on every access."""

    seed: int
    values: Mapping[str, float]

    @property
    def choice(self) -> random.Random:
        return random.Random(self.seed)

    def __getitem__(self, name: str) -> float:
        return self.values[name]


@dataclass(slots=True)
class Scene:
    cluster: Cluster
    load: Load
    links: bool = False
    seams: bool = False
    """`links` and `seams` are true if the cluster supports network faults and `--fault-injection`, respectively."""
    began_s: float = 0.0
    """The time at which the current fault called `begins`, or 0 if it has not."""
    notes: list[str] = field(default_factory=list)
    acts: list[float] = field(default_factory=list)
    """The times of a fault's repeated actions, such as the leadership transfers of `transfer_storm`."""
    workers: list[list[float]] = field(default_factory=list)
    """The completion times of the steps of workers that a fault started. They count for its stall."""
    extra_s: float = 0.0
    """The extension of time limits for a large model."""
    _commits: dict[int, list[tuple[float, int]]] = field(default_factory=dict)

    @property
    def poll_s(self) -> float:
        return POLL_S * (3 if self.extra_s else 1)

    # --- reports from faults

    def begins(self) -> None:
        """Mark the start of the fault. Everything before this call counts as preparation."""
        self.began_s = time.monotonic()

    def note(self, text: str) -> None:
        self.notes.append(text)

    def acts_now(self) -> None:
        self.acts.append(time.monotonic())

    # --- targets

    def answers(self) -> tuple[status.Answer, ...]:
        return self.cluster.statuses(timeout_s=ASK_S)

    def groups(self) -> tuple[int, ...]:
        """Return the groups that store blocks of the digits model, or of any model of a user's script."""
        nodes = self.cluster.wait_for(lambda: status.reached(self.answers()) or None, "a server to answer")
        models = [one for node in nodes for one in node.models]
        shards = [shard for one in [one for one in models if one.name == DIGITS] or models for shard in one.shards]
        if not shards:
            raise ProcessError("no server has a model", "see the workers' logs")
        return tuple(sorted({shard.group for shard in shards if shard.blocks} or {shard.group for shard in shards}))

    def leader(self, draw: Draw) -> tuple[int, int]:
        """Return a random data group and its leader."""
        group = draw.choice.choice(self.groups())
        return group, self.leader_of(group)

    def leader_of(self, group: int) -> int:
        return self.cluster.leader_of(group)

    def catalogue_leader(self) -> int:
        return self.leader_of(CATALOGUE_GROUP)

    def members(self) -> list[int]:
        """Return the numbers of the cluster's nodes."""
        return sorted(self.cluster.servers)

    def some_nodes(self, draw: Draw, count: int) -> list[int]:
        return sorted(draw.choice.sample(self.members(), count))

    def holders(self, group: int) -> list[int]:
        """Return the nodes that hold a group's replicas, beginning with its leader."""
        leader = self.until(lambda: status.leader_of(self.answers(), group), f"a leader of group {group}")
        state = leader.group(group)
        assert state is not None
        return [leader.node, *sorted({member.node for member in state.members} - {leader.node})]

    def majority(self, draw: Draw) -> list[int]:
        """Return the smallest majority of the replicas of a random data group."""
        holders = sorted(self.holders(draw.choice.choice(self.groups())))
        return sorted(draw.choice.sample(holders, len(holders) // 2 + 1))

    def minority(self, draw: Draw) -> tuple[int, list[int]]:
        """Return a random data group and the largest minority of its replicas, beginning with its leader."""
        group = draw.choice.choice(self.groups())
        leader, *followers = self.holders(group)
        return group, [leader, *draw.choice.sample(followers, len(followers) // 2 - 1)]

    def follower(self, draw: Draw) -> int:
        """Choose a random node, transfer all its leaderships away, and return it. `lead_again` undoes this."""
        node = draw.choice.choice(self.members())
        self.insist(drain=True, node=node)
        self.until(lambda: node not in self.leaders().values(), f"node {node} to lead nothing")
        return node

    def lead_again(self, node: int) -> None:
        self.insist(drain=True, node=node, undo=True)

    def leaders(self) -> dict[int, int]:
        return status.leaders(self.answers())

    # --- admin requests

    def admin(self, timeout_s: float = CHANGE_S) -> Admin:
        return Admin(self.cluster.running_endpoints.split(","), timeout_s=timeout_s)

    def wish(self, *, drain: bool = False, **fields: Any) -> None:
        """Send a request like those of `paramserver node` and `paramserver group`. Return as soon as the cluster has
        recorded the request.
        """
        from paramserver.v1 import paramserver_pb2 as pb

        request = pb.ReshapeRequest()
        if drain:
            request.drain.CopyFrom(pb.DrainNode(leaders_only=fields.pop("leaders_only", True), **fields))
        else:
            ((name, value),) = fields.items()
            getattr(request, name).CopyFrom(value)
        try:
            self.admin().change(request)
        except AdminError as error:
            raise ProcessError(error.cause, error.hint) from None

    def insist(self, **fields: Any) -> None:
        """Retry `wish` for up to CHANGE_S, because it may be rejected while a node recovers."""
        patience = Patience(CHANGE_S + self.extra_s)
        while True:
            try:
                self.wish(**fields)
            except ProcessError:
                if patience.over:
                    raise
                time.sleep(POLL_S)
            else:
                return

    def view(self) -> ClusterView:
        try:
            return self.admin(10.0).members()
        except AdminError as error:
            raise ProcessError(error.cause, error.hint) from None

    def until_view(self, condition: Callable[[ClusterView], bool], what: str) -> None:
        self.until(lambda: condition(self.view()), what)

    def until(self, condition: Callable[[], T | None], what: str, timeout_s: float = CHANGE_S) -> T:
        return self.cluster.wait_for(condition, what, timeout_s + self.extra_s, self.poll_s)

    # --- recovery

    def heal_all(self) -> None:
        """Clean up after a fault that raised an error: repair links and disks, and resume or restart processes."""
        if self.links:
            self.cluster.network.heal()
        for node, server in self.cluster.servers.items():
            if not server.running:
                server.start()
                continue
            server.resume()
            if self.seams:
                self.cluster.faults(node).heal()
        for node, server in list(self.cluster.servers.items()):
            if WAITING in server.output() and "ready node=" not in server.output():
                self.give_place(node)
        for one in self.load.ranks:
            if one.process.running:
                one.process.resume()
            else:
                self.load.restart(one.load, one.rank)

    def await_whole(self, timeout_s: float) -> None:
        """Wait until all servers are up, every group has a leader, and every replica is healthy and caught up.

        Raises DeadlinePassed on timeout. Raises Died immediately if a server has exited, because nothing would restart
        it.
        """
        timeout_s += self.extra_s
        patience = Patience(timeout_s)
        self._commits.clear()
        while True:
            if ended := self._ended():
                raise Died(f"the cluster did not recover: {ended}", "see its log")
            missing = self.not_whole()
            if not missing:
                return
            if patience.over:
                raise DeadlinePassed(
                    f"the cluster did not recover within {timeout_s:g} s: {missing}", "see the servers' logs"
                )
            time.sleep(self.poll_s)

    def not_whole(self) -> str:
        """Return the first reason why the cluster is not healthy, or "" if it is."""
        if ended := self._ended():
            return ended
        answers = self.answers()
        nodes = status.reached(answers)
        if len(nodes) < len(self.cluster.servers):
            silent = sorted(self.cluster.servers.keys() - {node.node for node in nodes})
            return f"nodes {silent} do not respond"
        led = status.leaders(answers)
        groups = sorted({state.group for node in nodes for state in node.groups if not state.removed})
        needed = {
            one.group: self._needed(one) for node in nodes for one in node.groups if led.get(one.group) == node.node
        }
        for group in groups:
            if group not in led:
                halt = next((one for one in stopped(answers) if one.group == group), None)
                return f"group {group} has no leader" + (f": {halt}" if halt is not None else "")
            there = next(one for one in nodes if one.node == led[group]).group(group)
            assert there is not None
            for member in there.members:
                one = next((one for one in nodes if one.node == member.node), None)
                state = one.group(group) if one is not None else None
                if one is None or state is None or state.removed:
                    return f"group {group} has a member on node {member.node}, which holds no replica of it"
                for wrong, said in (
                    (state.problem, state.problem),
                    (state.forgetful, "forgetful"),
                    (state.distrusted, state.distrusted),
                    (state.storage_stalled or (one.pace and one.pace.disk_stalled), "its disk is stalled"),
                    (one.disk_full, "its disk is full"),
                ):
                    if wrong:
                        return f"group {group} on node {one.node}: {said}"
                if state.applied_index < needed[group]:
                    return f"group {group} on node {one.node} is at {state.applied_index} of {there.commit_index}"
        return ""

    def _needed(self, leader: status.GroupReport) -> int:
        """Return the index that a group's replicas must have applied. It includes every commit before this wait.

        A short fault commits few entries, so the slack alone would accept a replica whose connection is still silent.
        """
        seen, now_s = self._commits.setdefault(leader.group, []), time.monotonic()
        seen.append((now_s, leader.commit_index))
        if self.extra_s:  # A few entries of a large model can be many steps, so its slack is a time.
            return next(index for at_s, index in seen if now_s - at_s <= min(BEHIND_S, self.extra_s))
        return max(seen[0][1], leader.commit_index - BEHIND_MAX)

    def _ended(self) -> str:
        """Describe the first server that is not running, with its last log line. Return "" if all are running."""
        for node, server in self.cluster.servers.items():
            if not server.running:
                return f"server {node} exited with {server.code}: {server.last_words().splitlines()[-1]}"
        return ""

    def has_snapshot(self, node: int) -> bool:
        answer = self.cluster.status(node, timeout_s=ASK_S)
        return isinstance(answer, status.NodeReport) and any(state.snapshot_index for state in answer.groups)

    def full_disks(self) -> set[int]:
        """Return the nodes that report a full disk."""
        return {node.node for node in status.reached(self.answers()) if node.disk_full}

    def problems_of(self, node: int) -> list[str]:
        """Return the problems that keep this node's replicas from running."""
        answer = self.cluster.status(node, timeout_s=ASK_S)
        if isinstance(answer, status.NodeReport):
            return [f"group {state.group}: {state.problem}" for state in answer.groups if state.problem]
        return []

    def give_place(self, node: int) -> None:
        """Repair a node that lost its data, as documented. Restart the node with an empty data directory, and request a
        replacement in which the old and the new node have the same number.
        """
        from paramserver.v1 import paramserver_pb2 as pb

        address = self.cluster.join(node)
        self.insist(replace=pb.ReplaceNode(node=node, by=node, address=address))
        self.until_view(lambda view: not any(move.from_node == node for move in view.moves), f"node {node} replaced")
