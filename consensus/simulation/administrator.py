"""Moves, adds, removes and replaces replicas, as the metadata group (group 0) does in a real cluster.

The administrator keeps a target membership (a goal) for each group. To replace a voter, for example, the administrator
creates a replica, adds it as a learner, promotes it, removes the old voter, and deletes the replicas that are no longer
members.

The administrator polls each group and takes one step per poll. It chooses the step from the leader's committed
configuration, so a step may safely be lost or repeated. A replica id is never reused, and each request has exactly one
outcome. A *hasty* administrator changes membership as fast as possible.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from paramserver.consensus.core.configuration import members_of, next_replica_of
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import (
    Configuration,
    GroupId,
    Home,
    MembershipChange,
    NodeId,
    ReplicaId,
    Status,
)
from paramserver.consensus.runtime.interface import CreateOutcome, Refused
from paramserver.consensus.simulation.bare_node import BareNode
from paramserver.consensus.simulation.interface import ClusterParts
from paramserver.consensus.simulation.node import SimulatedNode
from paramserver.consensus.simulation.profile import between
from paramserver.consensus.simulation.quorums import minority_at_most
from paramserver.consensus.simulation.schedule import MS, stream

LOOK_MS = (20, 120)
HASTY_LOOK_MS = (1, 20)
HURT_CHANCE = 0.12
HASTY_HURT_CHANCE = 0.01
"""The probability that a hasty administrator crashes a node during one step. It is lower than `HURT_CHANCE` because a
hasty administrator takes many more steps.
"""
FIRST_REPLICA = 1 << 16
VOTERS_MAX = 7


@dataclass(slots=True)
class _Goal:
    voters: tuple[ReplicaId, ...]
    learners: tuple[ReplicaId, ...]
    made: dict[ReplicaId, NodeId]
    """The replicas to create, and the node of each."""


class Administrator:
    def __init__(self, cluster: ClusterParts, seed: int, *, hasty: bool = False) -> None:
        """With `hasty`, the administrator changes two voters at once when it can, sends requests to newly elected
        leaders, and does not wait for its previous request to commit.
        """
        self._cluster = cluster
        self._hasty = hasty
        self._random = stream(seed, "administrator")
        self._goals: dict[GroupId, _Goal] = {}
        self._next: dict[GroupId, ReplicaId] = {}
        self._polling = False
        self._hurts = True

    # --- public interface ---

    def change(self, group: GroupId, source: random.Random) -> bool:
        """Start a random membership change. Return False if a change is in progress or none is possible.

        A hasty administrator abandons the change in progress instead. The replicas that were created for the abandoned
        change are deleted when a later change finishes.
        """
        configuration = self._cluster.roster.latest(group)
        if (group in self._goals and not self._hasty) or configuration.outgoing:
            return False
        goal = self._draw(group, configuration, source)
        if goal is None or not self._can_decide(group, goal.voters):
            return False
        self._begin(group, goal)
        return True

    def elected(self, group: GroupId) -> None:
        """Handle the election of a new leader. A hasty administrator polls the group almost immediately, so that its
        request can reach the leader before the leader's commit index has caught up.
        """
        if self._hasty and group in self._goals:
            self._cluster.scheduler.after(self._random.randrange(5 * MS), lambda: self._poll_group(group))

    def stop_crashes(self) -> None:
        """Cause no more crashes, and finish the changes that are under way."""
        self._hurts = False

    def repair(self) -> None:
        """Replace the replicas that can no longer run."""
        roster = self._cluster.roster
        for node in self._cluster.nodes.values():
            if node.needs_an_empty_disk and roster.may_damage(node.node):
                self._cluster.give_empty_disk(node)
        for group in roster.groups:
            configuration = roster.latest(group)
            if group in self._goals or configuration.outgoing:
                continue
            dead = [member for member in sorted(members_of(configuration)) if self._is_lost(group, member)]
            if dead:
                voters = [voter for voter in configuration.voters if voter not in dead]
                made = {self._new_id(group): roster.node_of(group, member) for member in dead}
                learners = tuple(learner for learner in configuration.learners if learner not in dead)
                self._begin(group, _Goal((*voters, *made), learners, made))

    def _is_lost(self, group: GroupId, member: ReplicaId) -> bool:
        """Return whether the member will never run again."""
        node = self._cluster.roster.node_of(group, member)
        return self._cluster.nodes[node].beyond_repair(group) or self._cluster.roster.hosted(node, group) != member

    def waits_for(self) -> list[str]:
        return [f"members of group {group} to become {goal.voters}" for group, goal in self._goals.items()]

    def _can_decide(self, group: GroupId, voters: Sequence[ReplicaId]) -> bool:
        """Return whether a majority of `voters` is available and has lost no acknowledged entry.

        The metadata group makes the same check before it orders a change.
        """
        roster, whole = self._cluster.roster, self._cluster.whole
        hit = [
            voter
            for voter in voters
            if (group, voter) in roster.impaired
            or (whole and roster.node_of(group, voter) not in whole and voter in members_of(roster.latest(group)))
        ]
        return minority_at_most(Configuration(tuple(voters)), hit)

    # --- goals ------------------------------------------------------------------------------------------------------

    def _draw(self, group: GroupId, configuration: Configuration, source: random.Random) -> _Goal | None:
        voters, learners = list(configuration.voters), list(configuration.learners)
        homes = {member: self._cluster.roster.node_of(group, member) for member in members_of(configuration)}
        free = [node for node in self._cluster.nodes if node not in homes.values()]
        made: dict[ReplicaId, NodeId] = {}
        if self._hasty and source.random() < 0.6:
            return self._draw_two(group, configuration, source, free)
        what = source.choice(("replace", "replace", "replace", "add", "learner", "remove", "order"))
        if what in ("add", "learner") and free and len(voters) + len(learners) < VOTERS_MAX:
            made[self._new_id(group)] = source.choice(free)
            (voters if what == "add" else learners).extend(made)
        elif what == "remove" and len(voters) > 1:
            # Remove the leader at least half of the time.
            voters.remove(self._leader_of(group, voters) if source.random() < 0.5 else source.choice(voters))
        elif what == "remove" and learners:
            learners.remove(source.choice(learners))
        elif what == "order" and len(voters) > 1:
            source.shuffle(voters)
        elif what == "replace" and (free or len(voters) > 1):
            old = self._leader_of(group, voters) if source.random() < 0.3 else source.choice(voters)
            # Place the replacement on a free node or on the old replica's node.
            node = source.choice(free) if free and (source.random() < 0.7 or len(voters) == 1) else homes[old]
            made[self._new_id(group)] = node
            voters = [*(voter for voter in voters if voter != old), *made]
            promoted = [learner for learner in learners if source.random() < 0.3]
            voters, learners = voters + promoted, [each for each in learners if each not in promoted]
        else:
            return None
        return _Goal(tuple(voters), tuple(learners), made)

    def _draw_two(
        self, group: GroupId, configuration: Configuration, source: random.Random, free: list[NodeId]
    ) -> _Goal | None:
        """Return a goal that adds, removes or replaces up to two voters at once."""
        voters = list(configuration.voters)
        joining = source.sample(free, min(2, len(free))) if source.random() < 0.7 else []
        leaving = source.sample(voters, min(2, len(voters))) if not joining or source.random() < 0.6 else []
        if leaving and source.random() < 0.3:
            leaving[0] = self._leader_of(group, voters)
        made = {self._new_id(group): node for node in joining}
        kept = [voter for voter in voters if voter not in leaving]
        goal = _Goal((*kept, *made), configuration.learners, made)
        size = len(goal.voters) + len(goal.learners)
        return goal if goal.voters and size <= VOTERS_MAX and (joining or leaving) else None

    def _leader_of(self, group: GroupId, voters: list[ReplicaId]) -> ReplicaId:
        node = self._cluster.leader_of(group)
        replica = self._cluster.roster.hosted(node, group) if node is not None else 0
        return replica if replica in voters else voters[0]

    def _new_id(self, group: GroupId) -> ReplicaId:
        floor = next_replica_of(self._cluster.roster.latest(group))
        self._next[group] = max(self._next.get(group, FIRST_REPLICA - 1) + 1, FIRST_REPLICA, floor)
        return self._next[group]

    def _begin(self, group: GroupId, goal: _Goal) -> None:
        self._goals[group] = goal
        self._cluster.trace.add("admin", f"group {group}: voters {goal.voters}, learners {goal.learners}, {goal.made}")
        if not self._polling:
            self._polling = True
            self._poll_later()

    # --- steps ------------------------------------------------------------------------------------------------------

    def _poll_later(self) -> None:
        span = HASTY_LOOK_MS if self._hasty and self._hurts else LOOK_MS
        self._cluster.scheduler.after(between(self._random, span) * MS, self._poll_groups)

    def _poll_groups(self) -> None:
        for group in list(self._goals):
            self._poll_group(group)
        self._polling = bool(self._goals)
        if self._polling:
            self._poll_later()

    def _poll_group(self, group: GroupId) -> None:
        node = self._cluster.leader_of(group)
        if node is not None and group in self._goals:
            self._step(group, self._goals[group], self._cluster.nodes[node])

    def _step(self, group: GroupId, goal: _Goal, leader: SimulatedNode) -> None:
        core = leader.handles[group].core
        status = core.status() if core is not None else None
        current = status.configuration if status is not None else None
        if status is None or current is None:
            return
        members = members_of(current)
        if not settled(status, current):
            early = self._hasty and self._hurts and not current.outgoing and members.issuperset(goal.voters)
            if early and current.voters != goal.voters and self._random.random() < 0.5:
                # Deliberately send a request too early. The previous change is not committed yet, so the leader must
                # reject this request.
                self._propose(group, leader, current, goal, goal.voters, current.learners)
            return
        if any(one in members and self._is_lost(group, one) for one in (*goal.voters, *goal.learners)):
            self._cluster.trace.add("admin", f"group {group}: one of {goal.voters} is lost; this change is given up")
            del self._goals[group]
            return
        spent = [one for one in (*goal.voters, *goal.learners) if one not in members and one < current.next_replica]
        if spent:
            # The administrator abandoned an earlier change, but that change committed anyway and removed these ids or
            # assigned higher ones. Ids are never reused, so this goal can no longer be reached.
            self._cluster.trace.add("admin", f"group {group}: {spent} can't join any more; this change is given up")
            del self._goals[group]
            return
        if any(learner in current.voters for learner in goal.learners):
            # The administrator abandoned an earlier change, but that change committed anyway and promoted one of this
            # goal's learners. Voters are never demoted, so this goal can no longer be reached.
            self._cluster.trace.add(
                "admin", f"group {group}: of {goal.learners} some vote by now; this change is given up"
            )
            del self._goals[group]
            return
        for replica, node in goal.made.items():
            if replica not in members and not self._make(group, replica, node, goal, leader, current):
                return
        wanted = (*goal.voters, *goal.learners)
        new = tuple(replica for replica in wanted if replica not in members)
        if new:
            self._propose(group, leader, current, goal, current.voters, (*current.learners, *new))
        elif current.voters != goal.voters or set(current.learners) != set(goal.learners):
            unready = [voter for voter in goal.voters if voter not in members]
            if not unready:
                self._propose(group, leader, current, goal, goal.voters, goal.learners)
        elif self._tidy(group, members):
            self._cluster.trace.add("admin", f"group {group} is as it should be: {goal.voters} {goal.learners}")
            self._cluster.counts["membership changes finished"] += 1
            del self._goals[group]

    def _make(
        self,
        group: GroupId,
        replica: ReplicaId,
        node: NodeId,
        goal: _Goal,
        leader: SimulatedNode,
        current: Configuration,
    ) -> bool:
        """Return True if the replica exists. Otherwise take one step towards creating it and return False."""
        host = self._cluster.nodes[node]
        there = self._cluster.roster.hosted(node, group)
        handle = host.handles.get(group)
        if there == replica and handle is not None and handle.replica == replica:
            return True
        if there and there != replica:
            if there in members_of(current):
                voters = tuple(voter for voter in current.voters if voter != there)
                learners = tuple(learner for learner in current.learners if learner != there)
                self._propose(group, leader, current, goal, voters, learners)
            else:
                self._delete(group, there, host)
            return False
        done = self._cluster.requests.begin

        def made(outcome: CreateOutcome) -> None:
            if isinstance(outcome, Refused) and "must be replaced" in outcome.reason and self._goals.get(group) is goal:
                # The node's disk is corrupt at an unknown location, so the node accepts no new replicas.
                self._cluster.trace.add(
                    "admin", f"group {group}: node {node} takes no replica; this change is given up"
                )
                del self._goals[group]

        assert isinstance(host, BareNode)  # Complete servers create replicas on orders of their metadata group.
        host.later(
            0,
            f"is told to make replica {replica} of group {group}",
            lambda: host.create_replica(group, replica, current, done(node, "creation", made)),
        )
        self._hurt(host)
        return False

    def _propose(
        self,
        group: GroupId,
        leader: SimulatedNode,
        current: Configuration,
        goal: _Goal,
        voters: tuple[ReplicaId, ...],
        learners: tuple[ReplicaId, ...],
    ) -> None:
        if not voters:
            return
        if not self._can_decide(group, voters):
            # A replica was corrupted after this change began, and it must be replaced first.
            self._cluster.trace.add("admin", f"group {group}: {voters} could not decide; this change is given up")
            del self._goals[group]
            return
        # Name the node of every replica that was created after bootstrap, even if an earlier goal created the replica.
        # The log entry that first recorded the node may have been truncated.
        homes = tuple(
            Home(replica, self._cluster.roster.node_of(group, replica))
            for replica in sorted({*voters, *learners})
            if replica >= FIRST_REPLICA
        )
        change = MembershipChange(voters, learners, homes)

        def done(outcome: object) -> None:
            reason = f" ({outcome.reason})" if isinstance(outcome, Refused) else ""
            self._cluster.trace.add("admin", f"group {group}: {type(outcome).__name__}{reason}")

        def propose() -> None:
            handle = leader.handles.get(group)
            if not self._can_decide(group, voters):
                # Check again, because a paused process handles the request late. Replicas may have been corrupted in
                # the meantime.
                self._cluster.trace.add("admin", f"group {group}: {voters} could not decide any more")
            elif handle is not None:
                handle.propose_membership(change, self._cluster.requests.begin(leader.node, "membership change", done))

        leader.later(0, f"is told: voters {voters}, learners {learners} of group {group}", propose)
        self._hurt(leader, *(self._cluster.nodes[node] for node in goal.made.values()))

    def _delete(self, group: GroupId, replica: ReplicaId, host: SimulatedNode) -> None:
        done = self._cluster.requests.begin
        host.later(
            0,
            f"is told to delete replica {replica} of group {group}",
            lambda: host.runtime.delete_replica(group, replica, done(host.node, "deletion", lambda _: None)),
        )
        self._hurt(host)

    def _tidy(self, group: GroupId, members: frozenset[ReplicaId]) -> bool:
        """Ask nodes to delete the replicas that are no longer members. Return True if none remain."""
        left = [
            (replica, node)
            for node in self._cluster.nodes.values()
            if (replica := self._cluster.roster.hosted(node.node, group)) and replica not in members
        ]
        for replica, node in left:
            self._delete(group, replica, node)
        return not left

    def _hurt(self, *nodes: SimulatedNode) -> None:
        """Occasionally crash one of the nodes that take part in a step.

        This tests a crash at each stage of a change (fault: membership changes with a crash at each stage).
        """
        if not self._hurts or self._random.random() >= (HASTY_HURT_CHANCE if self._hasty else HURT_CHANCE):
            return
        victim = self._random.choice(nodes)
        away_ms = between(self._random, (20, 600))

        def strike() -> None:
            if self._hurts and victim.running:
                self._cluster.faults["crash in a membership change"] += 1
                if self._random.random() < 0.5:
                    victim.kill("killed in a membership change")
                else:
                    victim.power_cut("struck in a membership change")
                self._cluster.scheduler.after(away_ms * MS, lambda: victim.start() if self._hurts else None)

        self._cluster.scheduler.after(between(self._random, (0, 30)) * MS, strike)


def settled(status: Status, current: Configuration) -> bool:
    """Return whether the current configuration is committed and is not a joint configuration."""
    return not current.outgoing and status.commit_index >= status.configuration_index
