"""Locks, barriers and `paramserver lock` on real servers (L1 one-holder, L3 rising-tokens, L4 live-parties)."""

from __future__ import annotations

import asyncio
import json
import math
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import pytest

import paramserver
from paramserver import aio, errors
from paramserver.admin.requests import Admin
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.cluster.locks import list_locks
from tests.process.locks_helpers import await_output
from tests.process.small import SMALL
from tests.process.timeouts import CALM

OPTIONS = ServerOptions(flags=(*SMALL.flags, *CALM))
SHORT_S = 3.0
"""A lease that a test lets expire."""
pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def cluster():
    with Cluster(options=OPTIONS) as running:
        yield running


@pytest.fixture
def client(cluster):
    with paramserver.connect(cluster.endpoints, name="tester", timeout=100) as connected:
        yield connected


def listed(client):
    return client._calls.result(client._calls.start(list_locks(client._catalogue), None, "list"))


def await_queue(cluster, client, name, length):
    def reached():
        return sum(len(lock.queue) for lock in listed(client).locks if lock.name == name) == length

    cluster.wait_for(reached, f"{length} claims of {name}")


def await_parties(cluster, client, name, count):
    def reached():
        return sum(len(barrier.waiting) for barrier in listed(client).barriers if barrier.name == name) == count

    cluster.wait_for(reached, f"{count} parties at {name}")


def script(cluster, name, code):
    """Run Python code in a child process that has a connected `client`."""
    start = "import os, signal, sys, paramserver\nclient = paramserver.connect(sys.argv[1], timeout=100)\n"
    return cluster.start_child(name, [sys.executable, "-c", start + code, cluster.endpoints])


def locked(cluster, name, *args):
    """Start `paramserver lock` in a child process."""
    return cluster.start_child(name, [sys.executable, "-m", "paramserver", "lock", name, *servers(cluster), *args])


def servers(cluster):
    return "--servers", cluster.endpoints


def state_of(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return "Z"


def test_lock_stays_exclusive_through_leader_kill(cluster):
    """Four clients compete while the metadata leader is killed. Holders never overlap, and fencing tokens increase."""
    history, stop = [], threading.Event()

    def contend():
        with paramserver.connect(cluster.endpoints, timeout=100) as client:
            while not stop.is_set():
                with client.lock("history") as lock:
                    history.append(("enter", lock.token))
                    client.models()  # This round trip gives a second holder time to appear.
                    history.append(("leave", lock.token))

    def await_more():
        goal = len(history) + 30
        cluster.wait_for(lambda: len(history) >= goal or any(future.done() for future in running), "more grants")

    with ThreadPoolExecutor(4) as pool:
        running = [pool.submit(contend) for _ in range(4)]
        try:
            await_more()
            killed = cluster.leader_of(0)
            cluster.kill(killed)
            await_more()
            cluster.start_server(killed)
        finally:
            stop.set()
    assert [future.result() for future in running] == [None] * 4
    tokens = [token for _, token in history[::2]]
    assert history == [(event, token) for token in tokens for event in ("enter", "leave")]
    assert all(earlier < later for earlier, later in pairwise(tokens))


def test_waiters_are_served_in_order_and_leave_queue_on_timeout(cluster, client):
    """Three waiters get the lock in arrival order. Waiters that time out or close their client leave the queue."""
    served = []

    def wait(number):
        with client.lock("queue", timeout=math.inf):
            served.append(number)

    with ThreadPoolExecutor(4) as pool, client.lock("queue") as lock:
        for number in range(3):
            pool.submit(wait, number)
            await_queue(cluster, client, "queue", number + 2)
        with pytest.raises(errors.DeadlineExceeded, match=r"lock 'queue' is not free \(held by tester\)"):
            client.lock("queue", timeout=0).acquire()
        with pytest.raises(errors.DeadlineExceeded, match="acquiring lock 'queue'"):
            client.lock("queue", timeout=0.2).acquire()
        with pytest.raises(errors.FailedPrecondition, match="not reentrant"):
            lock.acquire()
        other = paramserver.connect(cluster.endpoints, timeout=100)
        await_queue(cluster, client, "queue", 4)
        closed = pool.submit(other.lock("queue").acquire)
        await_queue(cluster, client, "queue", 5)
        other.close()
        assert isinstance(closed.exception(), errors.Cancelled)
        await_queue(cluster, client, "queue", 4)
        (shown,) = json.loads(cluster.command("locks", "--json", *servers(cluster)).stdout)["locks"]
        assert (shown["holder"]["token"], [waiter["client"] for waiter in shown["waiters"]]) == (
            lock.token,
            ["tester"] * 3,
        )
    assert (served, lock.held) == ([0, 1, 2], False)
    first = lock.token
    with lock:
        assert lock.token > first


def test_acquire_behaves_like_threading_lock(cluster, client):
    """`acquire` accepts `blocking` and `timeout`, and returns whether it got the lock."""

    async def awaited_results():
        async with aio.connect(cluster.endpoints, timeout=100) as awaited:
            return await awaited.lock("usual").acquire(False), await awaited.lock("unused").acquire()

    holder, other = client.lock("usual"), client.lock("usual", timeout=math.inf)
    assert holder.acquire() is True
    assert other.acquire(blocking=False) is other.acquire(timeout=0.05) is other.acquire(timeout=0) is False
    assert asyncio.run(awaited_results()) == (False, True)
    await_queue(cluster, client, "usual", 1)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(other.acquire, True, -1)
        await_queue(cluster, client, "usual", 2)
        holder.release()
        assert waiting.result() is True
    other.release()
    assert holder.acquire(timeout=1e-6) is True  # shorter than a round trip
    holder.release()


def test_invalid_lock_and_barrier_arguments_are_rejected(client):
    """Invalid timeouts, leases, party counts and steps raise an error. So does reading `token` before `acquire`."""
    for arguments in ((5.0,), (False, 1), (True, -2), (True, math.nan)):
        with pytest.raises(errors.InvalidArgument, match="timeout"):
            client.lock("bad").acquire(*arguments)
    for options in ({"lease": 0}, {"lease": math.nan}, {"lease": "1"}, {"timeout": -1}, {"timeout": False}):
        with pytest.raises(errors.InvalidArgument, match=next(iter(options))):
            client.lock("bad", **options)
    for options in ({"parties": 0}, {"parties": 2.0}, {"step": -1}):
        with pytest.raises(errors.InvalidArgument, match=next(iter(options))):
            client.barrier("bad", **{"parties": 1, "step": 0} | options)
    with pytest.raises(errors.InvalidArgument, match=r"pass math\.inf"):
        client.lock("bad", timeout=math.nan)
    with pytest.raises(errors.FailedPrecondition, match="no token yet"):
        _ = client.lock("bad").token


def test_asyncio_locks_and_barriers_work_and_can_be_cancelled(cluster, client):
    """A cancelled waiter leaves the queue, three tasks pass a barrier, and closing the client releases its lock."""

    async def scenario():
        async with aio.connect(cluster.endpoints, timeout=100) as awaited:
            async with awaited.lock("awaited") as lock:
                waiting = asyncio.create_task(awaited.lock("awaited").acquire())
                await asyncio.to_thread(await_queue, cluster, client, "awaited", 2)
                waiting.cancel()
                await asyncio.to_thread(await_queue, cluster, client, "awaited", 1)
                assert lock.held
            assert (
                await asyncio.gather(*(awaited.barrier("awaited", parties=3, step=0) for _ in range(3))) == [True] * 3
            )
            await lock.acquire()
        with pytest.raises(errors.LockLost, match="the client was closed"):
            lock.check()

    asyncio.run(scenario())
    await_queue(cluster, client, "awaited", 0)


def test_holder_paused_past_lease_gets_lock_lost(cluster, client):
    """Another client gets the lock with a higher token while the holder is paused. The resumed holder raises
    LockLost.
    """
    code = f"with client.lock('paused', lease={SHORT_S}) as lock:\n"
    code += "    print(lock.token); os.kill(os.getpid(), signal.SIGSTOP); print('held:', lock.held)"
    holder = script(cluster, "paused holder", code)
    cluster.wait_for(lambda: state_of(holder.pid) == "T", "the holder to pause")
    stale = int(holder.output().split()[0])
    with client.lock("paused") as lock:
        os.kill(holder.pid, signal.SIGCONT)
        assert holder.wait(60) == 1
        assert "held: False" in holder.output()
        assert f"LockLost: lock 'paused' was lost, and token {stale} is stale" in holder.output()
        assert lock.token > stale
        await_queue(cluster, client, "paused", 1)


def test_barrier_ignores_dead_party_and_survives_leader_kill(cluster, client):
    """A frozen party does not count toward the barrier. Its replacement passes despite a metadata leader kill."""

    def arrive(**options):
        return client.barrier("epoch", **{"parties": 2, "step": 3} | options)

    dying = script(cluster, "dying party", "client.barrier('epoch', parties=2, step=3)")
    await_parties(cluster, client, "epoch", 1)
    with pytest.raises(errors.FailedPrecondition, match=r"parties=5 at step 3, but .* with parties=2"):
        arrive(parties=5)
    os.kill(dying.pid, signal.SIGSTOP)  # as if its machine had failed: the connection stays open
    cluster.wait_for(lambda: state_of(dying.pid) == "T", "the party to stop")
    with pytest.raises(errors.DeadlineExceeded, match="step 3 of barrier 'epoch'"):
        arrive(timeout=0.5)
    dying.kill()
    await_parties(cluster, client, "epoch", 0)
    with ThreadPoolExecutor(1) as pool:
        restarted = pool.submit(arrive)
        await_parties(cluster, client, "epoch", 1)
        assert "tester at step 3" in cluster.command("locks", *servers(cluster)).stdout
        killed = cluster.leader_of(0)
        cluster.kill(killed)
        assert arrive() is restarted.result() is True
    cluster.start_server(killed)
    assert arrive() is arrive(step=0) is False


def test_lock_command_passes_token_and_returns_exit_code(cluster, client):
    """`paramserver lock` exports the token to its command. Each way of ending has its exit code and frees the lock."""
    running = locked(
        cluster, "exits", "--", "sh", "-c", 'echo "$PARAMSERVER_LOCK_NAME $PARAMSERVER_LOCK_TOKEN"; exit 7'
    )
    missing = locked(cluster, "missing", "--", "no-such-program")
    holding = locked(cluster, "holding")
    without_dashes = locked(cluster, "forgot", "echo", "hi")
    assert (without_dashes.wait(60), "put it after --" in without_dashes.output()) == (2, True)
    with client.lock("busy"):
        busy = locked(cluster, "busy", "--timeout", "0", "--", "true")
        assert (busy.wait(60), "held by tester" in busy.output()) == (3, True)
        waiting = locked(cluster, "busy", "--", "true")
        await_queue(cluster, client, "busy", 2)
        assert waiting.terminate(60) == 143
    assert (running.wait(60), missing.wait(60)) == (7, 127)
    name, token = running.output().split()
    await_output(cluster, holding, "\n")
    assert holding.terminate(60) == 0
    with client.lock(name) as lock:
        assert lock.token > int(token)
    for name in ("missing", "holding", "busy"):
        await_queue(cluster, client, name, 0)


def test_the_command_and_its_children_never_outlive_the_lock(cluster, client):
    """`paramserver lock` is signaled, killed or paused past its lease. In each case, the command's children exit."""
    command = "--", "sh", "-c", 'trap "exit 9" USR1; sleep 300 & echo $! started; wait'
    signalled, killed = locked(cluster, "signalled", *command), locked(cluster, "killed", *command)
    paused = locked(cluster, "suspended", "--ttl", str(SHORT_S), *command)
    sleepers = []
    for child in (signalled, killed, paused):
        await_output(cluster, child, "started")
        sleepers.append(int(child.output().split()[0]))
    os.kill(signalled.pid, signal.SIGUSR1)
    killed.kill()
    os.kill(paused.pid, signal.SIGSTOP)
    with client.lock("suspended"):
        os.kill(paused.pid, signal.SIGCONT)
        assert (signalled.wait(60), paused.wait(60)) == (9, 69)
    assert "the command was stopped, because the lease" in paused.output()
    cluster.wait_for(lambda: all(state_of(pid) == "Z" for pid in sleepers), "the commands' children to end")


def test_tokens_rise_across_restore_and_outage_stops_command(tmp_path):
    """A locked command is stopped when its server dies. After a restore, fencing tokens exceed the old cluster's."""

    def token_of(cluster):
        with paramserver.connect(cluster.endpoints, timeout=100) as client, client.lock("kept") as lock:
            return lock.token

    backup = str(tmp_path / "backup")
    with Cluster(1, options=OPTIONS) as old:
        first = token_of(old)
        # Simulate a clock that is years ahead, so that the new cluster needs the backup to issue higher tokens.
        Admin([old.endpoints]).restore_lock_token(2 * first)
        assert old.command("backup", "create", backup, *servers(old)).returncode == 0
        after_backup = max(token_of(old) for _ in range(3))
        loop = 'trap "echo terminated" TERM; echo started; while :; do sleep 1; done'
        running = locked(old, "cut off", "--ttl", str(SHORT_S), "--", "sh", "-c", loop)
        await_output(old, running, "started")
        old.kill(1)
        assert running.wait(60) == 69
    with Cluster(1, options=OPTIONS) as new:
        assert first < token_of(new) < after_backup
        result = new.command("backup", "restore", backup, *servers(new))
        assert result.returncode == 0, result.stderr
        assert token_of(new) > after_backup
