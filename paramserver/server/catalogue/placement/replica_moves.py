"""Carries out the replica moves that the metadata group (group 0) has recorded (I3 state-in-its-own-log).

Only the leader of group 0 runs this code. A move has four steps:

1. Create the new replica on its node.
2. Add it to the group as a learner.
3. Once it has caught up, promote it and remove the old voter in one joint configuration change.
4. Delete the old replica.

The next step is always derived from the group's current configuration, so a new leader of group 0 continues where the
previous one stopped. A replica is deleted only after a configuration without it has been committed. Every change names
the configuration that it is based on, so a stale leader cannot change anything.

A move is cancelled if its target is draining, or is mostly unable to hold the new replica (I5 moves-end). That decision
is not recorded: a new leader either finds the learner removed, or watches the target again.

`Mover` also sends the directory, which lists the nodes, group members and access tokens, to every node.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, TypeVar

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, Home, NodeId, ReplicaId
from paramserver.server.catalogue.placement.facts import ClusterFacts
from paramserver.server.catalogue.placement.observations import NodeClient, ObservedGroup, Survey
from paramserver.server.catalogue.placement.records import (
    GroupMembers,
    Leftover,
    LeftoverDeleted,
    Move,
    MoveAdvanced,
    MoveEnded,
    NodeRemoved,
    Placement,
    PlacementCommand,
    Stage,
)
from paramserver.server.catalogue.state import NodeState

log = logging.getLogger(__name__)
T = TypeVar("T")

MOVES_AT_ONCE = 4
"""The maximum number of moves that run concurrently."""
POLL_MS = 50
"""The polling interval for a group whose configuration is changing."""
BACK_OFF_MS = (50, 100, 250, 500, 1000)
"""The delays between failed attempts. The last delay repeats."""
ALARM_AFTER_FAILURES = 14
"""A move raises an alarm after this many failed attempts in a row, or about ten seconds. Most moves need a few."""
REMOVAL_NOTICE_ATTEMPTS = 5
"""The number of attempts to notify a removed node, which may be gone permanently."""
TARGET_PATIENCE_S = 60.0
"""How long a move waits for a target that cannot hold the new replica. A restart usually takes less."""
TARGET_CHECKS = 12
"""How often the target is checked during that time."""


@dataclass(slots=True)
class _TargetWatch:
    """When a move's target was last checked, whether it was faulty, and for how much longer than it was sound."""

    checked_s: float
    was_faulty: bool = False
    faulty_s: float = 0.0

    def count(self, now_s: float, *, is_faulty: bool) -> None:
        if is_faulty == self.was_faulty:
            elapsed_s = now_s - self.checked_s
            self.faulty_s = max(0.0, self.faulty_s + (elapsed_s if is_faulty else -elapsed_s))
        self.checked_s, self.was_faulty = now_s, is_faulty


class Mover:
    """Runs the moves during one term of group 0's leader. `commit` commits a command in group 0 or raises `Refusal`."""

    def __init__(
        self,
        placement: Callable[[], Placement],
        groups: Callable[[], tuple[GroupId, ...]],
        node_client: NodeClient,
        commit: Callable[[PlacementCommand], Awaitable[object]],
        patience_s: float = TARGET_PATIENCE_S,
    ) -> None:
        self._placement = placement
        self._groups = groups
        self._node_client = node_client
        self._commit = commit
        self._patience_s = patience_s
        self._watches: dict[int, _TargetWatch] = {}
        self._given_up: set[int] = set()
        """The moves that this leader cancels, although no operator has."""
        self._tasks: dict[object, asyncio.Task[None]] = {}
        self._slots = asyncio.Semaphore(MOVES_AT_ONCE)
        self._told: dict[NodeId, int] = {}
        self._told_facts: dict[NodeId, ClusterFacts] = {}
        self._troubles: dict[object, str] = {}
        self._failures: dict[object, int] = {}
        """How many attempts of each task have failed in a row."""
        self._handed: set[tuple[GroupId, int]] = set()
        """The (group, term) pairs in which a departing leader was already asked to transfer its leadership."""
        self._ended = False

    # --- methods for the leader

    def poke(self) -> None:
        """Start a task for each pending move, deletion, notification or node removal, unless one is running."""
        if self._ended:
            return
        placement = self._placement()
        for number in placement.moves:
            self._start(("move", number), lambda number=number: self._move(number))  # type: ignore[misc]
        for leftover in placement.leftovers:
            self._start(leftover, lambda leftover=leftover: self._delete(leftover))  # type: ignore[misc]
        for node in placement.nodes.values():
            lacks_facts = node.state is not NodeState.REMOVED and self._told_facts.get(node.node) != placement.facts
            if lacks_facts or self._told.get(node.node, 0) < placement.directory:
                self._start(("directory", node.node), lambda node=node.node: self._tell(node))  # type: ignore[misc]
            if node.then_remove and node.state is NodeState.DRAINING:
                self._start(("remove", node.node), lambda node=node.node: self._remove(node))  # type: ignore[misc]

    def remind(self) -> None:
        """Resend the directory to every node.

        A node that receives no directory for a long time stops accepting access tokens, because they may have been
        revoked.
        """
        for node in self._placement().nodes.values():
            if node.state is not NodeState.REMOVED:
                self._start(("directory", node.node), lambda node=node.node: self._tell(node))  # type: ignore[misc]

    def give_up(self, moves: Iterable[int], why: str) -> None:
        """Cancel the moves with these numbers, unless their new replicas are already voters."""
        for move in map(self._placement().moves.get, moves):
            if move is not None and move.move not in self._given_up:
                self._given_up.add(move.move)
                log.warning("group %d: cancelling the move to node %d: %s", move.group, move.to_node, why)

    def end(self) -> None:
        """Cancel all tasks, because this node is no longer the leader."""
        self._ended = True
        for task in self._tasks.values():
            task.cancel()

    def behind(self) -> tuple[NodeId, ...]:
        """Return the nodes that have not confirmed the newest directory to this leader."""
        placement = self._placement()
        return tuple(
            node.node
            for node in placement.nodes.values()
            if node.state is not NodeState.REMOVED and self._told.get(node.node, 0) < placement.directory
        )

    def trouble_of(self, what: Move | Leftover) -> str:
        return self._troubles.get(("move", what.move) if isinstance(what, Move) else what, "")

    def troubles(self) -> list[str]:
        """Return one line for each move that has been held up for a while."""
        placement = self._placement()
        lines = []
        for move in placement.moves.values():
            if self._failures.get(("move", move.move), 0) >= ALARM_AFTER_FAILURES:
                lines.append(f"group {move.group} is still moving to node {move.to_node}: {self.trouble_of(move)}")
        return lines

    # --- tasks

    def _start(self, key: object, work: Callable[[], Coroutine[Any, Any, bool]]) -> None:
        if key not in self._tasks:
            self._tasks[key] = asyncio.create_task(self._run(key, work), name=f"placement {key}")

    async def _run(self, key: object, work: Callable[[], Coroutine[Any, Any, bool]]) -> None:
        """Call `work` repeatedly until it returns True, and back off after errors."""
        logged: set[str] = set()
        try:
            while True:
                try:
                    over = await work()
                    self._troubles.pop(key, None)
                    self._failures.pop(key, None)
                    logged.clear()
                    if over:
                        break
                    await asyncio.sleep(POLL_MS / 1000)
                    continue
                except Refusal as refusal:
                    trouble = refusal.message
                except Exception as error:  # A bug must not end this task or make it spin.
                    log.exception("%s failed", _named(key))
                    trouble = type(error).__name__
                # A replica that is catching up reports other numbers at every attempt.
                if (kind := re.sub(r"\d+", "", trouble)) not in logged:
                    logged.add(kind)
                    log.info("%s: %s", _named(key), trouble)
                self._troubles[key] = trouble
                failures = self._failures.get(key, 0)
                self._failures[key] = failures + 1
                await asyncio.sleep(BACK_OFF_MS[min(failures, len(BACK_OFF_MS) - 1)] / 1000)
        finally:
            del self._tasks[key]
            self._troubles.pop(key, None)
            self._failures.pop(key, None)
        self.poke()

    # --- one move

    async def _move(self, number: int) -> bool:
        async with self._slots:
            while True:
                move = self._placement().moves.get(number)
                if move is None:
                    self._watches.pop(number, None)
                    self._given_up.discard(number)
                    return True
                if not await self._next(move):
                    await asyncio.sleep(POLL_MS / 1000)

    async def _next(self, move: Move) -> bool:
        """Take the next step of a move. Return False if the move has to wait."""
        observed = await self._node_client.observe_group(move.group)
        configuration = observed.configuration
        if not observed.settled:
            if configuration.outgoing:
                await self._advance(move, Stage.SWAP)
            return False
        if self._placement().nodes[move.to_node].node_uuid != move.to_uuid:
            self.give_up([move.move], "the node has a new data directory")
        if self._placement().nodes[move.to_node].state is NodeState.DRAINING:
            self.give_up([move.move], "the node is draining")
        member = move.replica in observed.members
        if move.replica in configuration.voters:
            if move.old in observed.members:
                return await self._swap(move, observed)
            await self._end(move, observed, done=True)
        elif move.cancelled or move.move in self._given_up:
            if member:
                learners = tuple(one for one in configuration.learners if one != move.replica)
                await self._node_client.change(observed, voters=configuration.voters, learners=learners)
            else:
                await self._end(move, observed, done=False)
        elif member:
            await self._advance(move, Stage.LEARN)
            return await self._watching_target(move, observed, self._swap(move, observed))
        elif move.replica < observed.next_replica:
            # The replica is not a member, and the group has already moved past its id. Either the replica was added and
            # then removed, or its id was skipped. In both cases it can never become a member, so abandon the move.
            await self._end(move, observed, done=False)
        else:
            await self._watching_target(move, observed, self._create(move, observed))
        return True

    async def _watching_target(self, move: Move, observed: ObservedGroup, step: Coroutine[Any, Any, T]) -> T:
        """Run the step, and check the target from time to time while the step hangs or fails."""
        loop, interval_s = asyncio.get_running_loop(), self._patience_s / TARGET_CHECKS
        watch = self._watches.setdefault(move.move, _TargetWatch(loop.time()))
        running = asyncio.create_task(step)
        try:
            while not running.done():
                await asyncio.wait([running], timeout=interval_s)
                has_succeeded = running.done() and running.exception() is None
                if not has_succeeded and (now_s := loop.time()) - watch.checked_s >= interval_s:
                    fault = await self._check_target(move, observed)
                    watch.count(now_s, is_faulty=bool(fault))
                    if watch.faulty_s >= self._patience_s:
                        self.give_up([move.move], fault)
            return running.result()
        finally:
            running.cancel()

    async def _check_target(self, move: Move, observed: ObservedGroup) -> str:
        """Return why the target cannot hold the new replica, or "". Delete a former member that is in its way."""
        nodes = self._placement().nodes
        survey = await self._node_client.survey(
            [nodes[one] for one in sorted({move.to_node, observed.leader_node})], ()
        )
        held = survey.replicas.get((move.group, move.to_node), 0)
        if held not in (0, move.replica, *observed.members) and held < observed.next_replica:
            with contextlib.suppress(Refusal):
                await self._node_client.delete(_target(move), move.group, held)
        return _fault_of_target(move, observed, survey)

    async def _create(self, move: Move, observed: ObservedGroup) -> None:
        configuration = observed.configuration
        home = _target(move)
        await self._node_client.create(home, move.group, move.replica, configuration)
        learners = (*configuration.learners, move.replica)
        await self._node_client.change(observed, voters=configuration.voters, learners=learners, new=home)

    async def _swap(self, move: Move, observed: ObservedGroup) -> bool:
        """Replace the old voter with the new replica in one joint change. This fails until the new replica has caught
        up.
        """
        configuration = observed.configuration
        if move.old and observed.leader == move.old and (successor := self._successor(move, observed)):
            if await self._handed_over(observed, successor):
                return False
        voters = configuration.voters
        if move.old in voters:
            voters = tuple(move.replica if voter == move.old else voter for voter in voters)
        elif move.replica not in voters:
            voters = (*voters, move.replica)
        learners = tuple(one for one in configuration.learners if one not in (move.replica, move.old))
        try:
            await self._node_client.change(observed, voters=voters, learners=learners)
        except Refusal as refusal:
            if refusal.reason is not Reason.NOT_READY:
                raise
            behind = f"{observed.match.get(move.replica, 0)} of {observed.last_index} log entries"
            raise Refusal(Reason.NOT_READY, f"replica {move.replica} holds {behind}: {refusal.message}") from None
        return True

    def _successor(self, move: Move, observed: ObservedGroup) -> ReplicaId:
        """Return the best voter to take over from a leader whose replica is being moved, or 0 if there is none.

        Without a successor, the move still continues. The Raft implementation makes the leader step down once it has
        been removed.
        """
        nodes = self._placement().nodes
        others = [voter for voter in observed.configuration.voters if voter not in (move.old, move.replica)]

        def fitness(voter: ReplicaId) -> tuple[bool, int]:
            node = nodes.get(observed.node_of(voter))
            return node is None or node.state is NodeState.ACTIVE, observed.match.get(voter, 0)

        best = max(others, key=fitness, default=0)
        return best if best and observed.match.get(best, 0) > 0 else 0

    async def _handed_over(self, observed: ObservedGroup, to: ReplicaId) -> bool:
        """Try to transfer the leadership, at most once per term, and return whether that succeeded.

        If the transfer fails, the old leader commits its own removal from the group. The Raft implementation supports
        that too.
        """
        if (observed.group, observed.term) in self._handed:
            return False
        self._handed.add((observed.group, observed.term))
        try:
            await self._node_client.transfer(observed, to)
        except Refusal as refusal:
            log.info("group %d: leadership stays with replica %d: %s", observed.group, observed.leader, refusal.message)
            return False
        return True

    async def _advance(self, move: Move, stage: Stage) -> None:
        if move.stage < stage:
            await self._commit(MoveAdvanced(move.move, stage))

    async def _end(self, move: Move, observed: ObservedGroup, *, done: bool) -> None:
        members = GroupMembers(observed.index, observed.configuration)
        await self._commit(MoveEnded(move.move, move.group, members, done))
        removed = f", and replica {move.old} was removed" if move.old else ""
        log.info(
            "group %d: replica %d at node %d %s",
            move.group,
            move.replica,
            move.to_node,
            f"is now a voter{removed}" if done else "was cancelled",
        )
        self.poke()

    # --- cleanup and notification

    async def _delete(self, leftover: Leftover) -> bool:
        if leftover in self._placement().leftovers:
            home = Home(leftover.replica, leftover.node, leftover.node_uuid, self._address(leftover.node))
            await self._node_client.delete(home, leftover.group, leftover.replica)
            await self._commit(LeftoverDeleted(leftover.group, leftover.replica))
        return True

    async def _tell(self, number: NodeId) -> bool:
        for attempt in range(1, 1_000_000):
            placement = self._placement()
            node = placement.nodes[number]
            try:
                await self._node_client.tell(node, placement)
                self._told[number], self._told_facts[number] = placement.directory, placement.facts
                return True
            except Refusal:
                if node.state is not NodeState.REMOVED:
                    raise
                if attempt >= REMOVAL_NOTICE_ATTEMPTS:
                    self._told[number] = placement.directory
                    return True
            await asyncio.sleep(BACK_OFF_MS[-1] / 1000)
        return True

    async def _remove(self, number: NodeId) -> bool:
        """Remove a node once it is drained."""
        placement = self._placement()
        node = placement.nodes[number]
        if not node.then_remove or node.state is not NodeState.DRAINING:
            return True
        if any(number in (move.from_node, move.to_node) for move in placement.moves.values()):
            return False
        survey = await self._node_client.survey(placement.nodes.values(), self._groups())
        if survey.silent:
            raise Refusal(Reason.NOT_READY, f"groups {', '.join(map(str, survey.silent))} do not respond")
        held = sorted(group for group, observed in survey.groups.items() if observed.at(number))
        if held:
            raise Refusal(Reason.CONFLICT, f"node {number} still holds replicas of groups {', '.join(map(str, held))}")
        await self._commit(NodeRemoved(number, node.node_uuid))
        return True

    def _address(self, node: NodeId) -> str:
        known = self._placement().nodes.get(node)
        return known.address if known is not None else ""


def _named(key: object) -> str:
    if isinstance(key, Leftover):
        return f"deleting replica {key.replica} of group {key.group} at node {key.node}"
    what, number = key if isinstance(key, tuple) else (key, "")
    return {"move": "move", "directory": "notifying node", "remove": "removing node"}.get(
        what, str(what)
    ) + f" {number}"


def _fault_of_target(move: Move, observed: ObservedGroup, survey: Survey) -> str:
    place = (move.group, move.to_node)
    if move.to_node not in survey.up:
        return "the node does not respond, or has lost its data directory"
    if move.to_node in survey.unfit:
        return "the node is unfit"
    if not survey.leader_reaches(observed, move.to_node):
        return "the group's leader cannot reach the node"
    if survey.replicas.get(place) != move.replica or place in survey.broken:
        return "the new replica does not run there"
    return ""


def _target(move: Move) -> Home:
    return Home(move.replica, move.to_node, move.to_uuid, move.to_address)
