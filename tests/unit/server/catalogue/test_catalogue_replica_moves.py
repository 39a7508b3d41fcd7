"""Moving replicas between nodes. Each step takes effect once, even if the metadata group's leader crashes."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.server.catalogue.placement import draining, planning, replacing, replica_moves
from paramserver.server.catalogue.placement.records import FIRST_REPLICA, Reshape, WantedMove
from paramserver.server.catalogue.state import NodeState
from tests.unit.server.catalogue.shape import FakeCluster, uuid

STEPS_MAX = 20_000


class Crash(Exception):
    """Simulates a crash of the metadata group's leader."""


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_moves, "POLL_MS", 0)
    monkeypatch.setattr(replica_moves, "BACK_OFF_MS", (0,))


async def drive(cluster: FakeCluster, done: Callable[[], bool] | None = None) -> int:
    """Run movers until the work is done, starting a new one after each crash. Return how many were started."""
    over = done or cluster.quiet
    incarnations = 0
    while True:
        incarnations += 1
        crashed = asyncio.Event()
        real = cluster.before

        def event(what: str, real: Callable[[str], None] = real, crashed: asyncio.Event = crashed) -> None:
            if crashed.is_set():
                raise asyncio.CancelledError  # a dead leader does nothing more
            try:
                real(what)
            except Crash:
                crashed.set()
                raise asyncio.CancelledError from None

        cluster.before = event
        mover = cluster.mover()
        mover.poke()
        for _ in range(STEPS_MAX):
            if crashed.is_set() or over():
                break
            await asyncio.sleep(0)
        else:
            raise AssertionError(f"not done: {cluster.placement.moves}, {mover.troubles()}")
        mover.end()
        await asyncio.sleep(0)
        cluster.before = real
        if not crashed.is_set():
            return incarnations


def request_move(cluster: FakeCluster, group: int = 1, from_node: int = 3, to_node: int = 4) -> None:
    cluster.reshape(Reshape("test", (cluster.start(to_node),)))
    wanted = WantedMove(group, to_node, from_node, from_node, uuid(from_node), cluster.observed(group).next_replica)
    assert cluster.reshape(Reshape("test", (), (wanted,))).ok


def test_a_move_adds_a_learner_then_swaps_voters_then_deletes_the_old_replica() -> None:
    """A replica moves from node 3 to node 4 in two configuration changes, and node 3 keeps a tombstone."""
    cluster = FakeCluster()
    request_move(cluster)
    asyncio.run(drive(cluster))
    learner, swapped = cluster.groups[1].log
    assert (learner.voters, learner.learners) == ((1, 2, 3), (FIRST_REPLICA,))
    assert (swapped.voters, swapped.learners) == ((1, 2, FIRST_REPLICA), ())
    assert (uuid(3), 1, 3) in cluster.tombstones
    assert cluster.nodes_of(1) == {1, 2, 4}
    cluster.check()


def test_next_leader_resumes_a_move_after_a_crash_at_any_step() -> None:
    """The leader crashes at each operation in turn. The move always completes with exactly two configuration
    changes.
    """
    for number in range(1, 1000):
        cluster = FakeCluster()
        request_move(cluster)
        count = 0

        def fail(what: str, number: int = number) -> None:
            nonlocal count
            count += 1
            if count == number:
                raise Crash

        cluster.before = fail
        asyncio.run(drive(cluster))
        assert cluster.nodes_of(1) == {1, 2, 4}, number
        assert len(cluster.groups[1].log) == 2, f"crash {number}: {cluster.groups[1].log}"
        assert (uuid(3), 1, 3) in cluster.tombstones
        cluster.check()
        if count < number:
            assert number > 12
            return
    raise AssertionError("faults never ended")


def test_move_waits_for_an_unavailable_target() -> None:
    """The target node is down until the third attempt to create the replica. The move then completes."""
    cluster = FakeCluster()
    request_move(cluster)
    cluster.down.add(4)

    async def scenario() -> None:
        creates = 0

        def count_creates(what: str) -> None:
            nonlocal creates
            creates += what == "create"
            if creates == 3:
                cluster.down.discard(4)

        cluster.before = count_creates
        await drive(cluster)

    asyncio.run(scenario())
    assert cluster.nodes_of(1) == {1, 2, 4}


def test_a_move_is_given_up_while_a_call_to_its_vanished_target_still_hangs(caplog) -> None:
    """A machine that has lost its power closes no connection, so each call to it takes the complete timeout."""
    cluster = FakeCluster()
    request_move(cluster)
    cluster.down.add(4)

    async def scenario() -> None:
        async def hang(*_) -> None:
            await asyncio.Event().wait()

        cluster.create = hang
        (mover := cluster.mover(patience_s=0.01)).poke()
        try:
            async with asyncio.timeout(30):
                while "cancelling the move to node 4: the node does not respond" not in caplog.text:  # noqa: ASYNC110
                    await asyncio.sleep(0)
        finally:
            mover.end()

    asyncio.run(scenario())


def test_troubles_that_alternate_are_logged_once_each(caplog) -> None:
    """Calls to a dead node alternate between the direct route and a relay, which give different errors."""
    caplog.set_level("INFO")
    cluster, troubles = FakeCluster(), ["refused", "the relay failed too"] * 5
    request_move(cluster)

    async def scenario() -> None:
        async def fail(*_) -> None:
            if not troubles:
                exhausted.set()
                await asyncio.Event().wait()
            raise Refusal(Reason.NOT_READY, troubles.pop())

        cluster.create, exhausted = fail, asyncio.Event()
        (mover := cluster.mover()).poke()
        await exhausted.wait()
        mover.end()

    asyncio.run(scenario())
    assert (caplog.text.count("refused"), caplog.text.count("the relay failed too")) == (1, 1)


def test_lagging_learner_is_not_promoted_until_it_catches_up() -> None:
    """The mover reports the learner's progress and keeps the voters unchanged. The move completes once the learner
    has all entries.
    """
    cluster = FakeCluster()
    request_move(cluster)
    cluster.slow.add(4)

    async def scenario() -> None:
        mover = cluster.mover()
        mover.poke()
        (move,) = cluster.placement.moves.values()
        for _ in range(STEPS_MAX):
            if mover.trouble_of(move):
                break
            await asyncio.sleep(0)
        assert mover.troubles() == [], "a short wait is no alarm"
        for _ in range(STEPS_MAX):
            if any("holds 0 of 100" in line for line in mover.troubles()):
                break
            await asyncio.sleep(0)
        else:
            raise AssertionError(mover.troubles())
        assert cluster.nodes_of(1) == {1, 2, 3}
        cluster.groups[1].match[FIRST_REPLICA] = 100
        mover.end()
        await drive(cluster)

    asyncio.run(scenario())
    assert cluster.nodes_of(1) == {1, 2, 4}


def test_cancelled_move_removes_and_deletes_the_learner() -> None:
    """A move is cancelled while its learner lags. The group keeps its original voters."""
    cluster = FakeCluster()
    request_move(cluster)
    cluster.slow.add(4)

    async def scenario() -> None:
        await drive(cluster, lambda: bool(cluster.groups[1].configuration.learners))
        assert cluster.reshape(Reshape("test", cancel=(1,))).ok
        await drive(cluster)

    asyncio.run(scenario())
    assert cluster.nodes_of(1) == {1, 2, 3}
    assert (uuid(4), 1, FIRST_REPLICA) in cluster.tombstones
    assert not cluster.groups[1].configuration.learners
    cluster.check()


def test_leadership_moves_when_the_leaders_replica_is_removed() -> None:
    """The leader's replica moves to another node. Leadership is transferred before the change that removes it."""
    cluster = FakeCluster()
    request_move(cluster, group=3)  # node 3 leads group 3
    leaders: list[int] = []  # The leader before and after each configuration change.
    cluster.before = lambda what: leaders.append(cluster.groups[3].leader) if what in ("change", "changed") else None
    asyncio.run(drive(cluster))
    # The mock replaces a removed leader automatically, so only the leader before the change proves a transfer.
    assert leaders[0] == 3
    assert leaders[-2] in (1, 2)
    assert leaders[-1] in (1, 2)
    assert 3 not in cluster.groups[3].configuration.voters


def test_a_dead_node_is_replaced_by_another_and_removed() -> None:
    """Node 4 replaces dead node 3 in every group, and no cleanup remains pending for node 3."""
    cluster = FakeCluster()
    fourth = cluster.start(4)
    cluster.reshape(Reshape("add", (fourth,)))
    cluster.down.add(3)

    async def scenario() -> None:
        survey = await cluster.survey(cluster.machine.nodes.values(), cluster.machine.groups)
        actions = replacing.replace_node(cluster.placement, survey, 3, fourth)
        assert actions.reshape is not None
        assert cluster.reshape(actions.reshape).ok
        await drive(cluster, lambda: cluster.placement.nodes[3].state is NodeState.REMOVED)

    asyncio.run(scenario())
    assert all(cluster.nodes_of(group) == {1, 2, 4} for group in cluster.groups)
    assert not cluster.placement.leftovers, "a lost data directory needs no cleanup"
    cluster.check()


def test_wiped_node_rejoins_with_same_id_and_new_replicas() -> None:
    """Node 3 restarts with an empty data directory and replaces itself. It rejoins every group under a new replica
    ID.
    """
    cluster = FakeCluster()
    wiped = cluster.start(3, life=1)

    async def scenario() -> None:
        survey = await cluster.survey(cluster.machine.nodes.values(), cluster.machine.groups)
        assert survey.up == {1, 2}
        actions = replacing.replace_node(cluster.placement, survey, 3, wiped)
        assert actions.reshape is not None
        assert cluster.reshape(actions.reshape).ok
        await drive(cluster)

    asyncio.run(scenario())
    for group in cluster.groups:
        assert cluster.nodes_of(group) == {1, 2, 3}
        assert 3 not in cluster.groups[group].configuration.voters, "the old replica's ID must not be reused"
    cluster.check()


def test_every_node_is_notified_of_a_membership_change() -> None:
    """A fourth node is added. All four nodes receive the current version of the node directory."""
    cluster = FakeCluster()
    cluster.reshape(Reshape("add", (cluster.start(4),)))

    async def scenario() -> None:
        await drive(cluster, lambda: len(cluster.directory_versions) == 4)

    asyncio.run(scenario())
    assert set(cluster.directory_versions.values()) == {cluster.placement.directory}


@pytest.mark.parametrize("seed", range(30))
def test_placement_stays_consistent_under_random_changes_and_crashes(seed: int) -> None:
    """Nodes are added, drained, replaced and wiped while the leader crashes at random. Every accepted change
    finishes with a consistent placement.
    """
    rng = random.Random(seed)
    cluster = FakeCluster(rng.choice((3, 4, 5)))
    first = len(cluster.folders)
    incarnations: dict[int, int] = {}
    crashes = 0

    def event(what: str) -> None:
        nonlocal crashes
        if crashes < 40 and rng.random() < 0.05:
            crashes += 1
            raise Crash

    async def scenario() -> None:
        for number in range(6):
            cluster.before = event
            survey = await cluster.survey(cluster.machine.nodes.values(), cluster.machine.groups)
            node = rng.choice(sorted(survey.up))
            request = rng.choice(("add", "drain", "replace", "wipe"))
            try:
                if request == "add":
                    actions = planning.Actions(Reshape("add", (cluster.start(first + 1 + number),)))
                elif request == "drain":
                    actions = draining.decide(cluster.placement, survey, [node])
                elif request == "replace":
                    fresh = cluster.start(first + 1 + number)
                    cluster.down.add(node)
                    survey = await cluster.survey(cluster.machine.nodes.values(), cluster.machine.groups)
                    actions = replacing.replace_node(cluster.placement, survey, node, fresh)
                else:
                    incarnations[node] = incarnations.get(node, 0) + 1
                    fresh = cluster.start(node, incarnations[node])
                    survey = await cluster.survey(cluster.machine.nodes.values(), cluster.machine.groups)
                    actions = replacing.replace_node(cluster.placement, survey, node, fresh)
            except Refusal as refusal:
                if refusal.reason not in (Reason.QUORUM, Reason.CONFLICT):
                    raise
                cluster.down.clear()
                if request == "wipe":
                    return  # The wiped node cannot be replaced, so the scenario ends.
                continue
            if actions.reshape is not None:
                result = cluster.reshape(actions.reshape)
                assert result.ok or result.reason == Reason.CONFLICT, result
            await drive(cluster)
            cluster.check()

    asyncio.run(scenario())
