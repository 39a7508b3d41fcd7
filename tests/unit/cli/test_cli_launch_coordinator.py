"""The coordinator of a job with --restart-together."""

import selectors
import socket
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

from paramserver.cli.jobs.launch import _locate
from paramserver.cli.jobs.launcher import rendezvous
from paramserver.cli.jobs.launcher.coordinator import Connection, Coordinator
from paramserver.cli.jobs.launcher.rendezvous import Rendezvous
from paramserver.cli.jobs.launcher.together import JobTogether

LIMITS = {"max_restarts": 3, "restart_window_s": None}


def test_remote_launcher_may_connect_before_the_local_one():
    """Node rank 1 finds the coordinator's port before node rank 0 has attached. It still receives the start order."""
    with (
        closing(Coordinator(SimpleNamespace(nodes=2, **LIMITS), timeout_s=600)) as coordinator,
        selectors.DefaultSelector() as selector,
        closing(Connection(socket.create_connection(("127.0.0.1", coordinator.port)), selector)) as remote,
    ):
        remote.send("hello", coordinator.token, 1)
        remote.send("ready", -1, 0)
        coordinator.serve()
        with closing(coordinator.attach(selector)) as local:
            local.send("hello", coordinator.token, 0)
            local.send("ready", -1, 0)
            while not (orders := remote.receive()):
                selector.select()
                coordinator.serve()
    assert [order[:3] for order in orders] == [["start", 0, 0]]


def test_launcher_ignores_the_address_of_its_previous_incarnation():
    """A restarted container has its old client name, and its old address is still locked. It uses the new token."""
    names = ("job.node-0", "job.at host 7 old", "job.at host 8 new")
    agent = Mock(_settings=Mock(job_id="job", coordinator="8 new"), _coordinator="")
    agent._locks().locks = [SimpleNamespace(name=name, queue=[Mock(client="host:1")]) for name in names]
    Rendezvous._locate_coordinator(agent)
    agent._located.assert_called_once_with("host", "8", "new")


def test_launcher_forgets_the_address_of_a_coordinator_that_has_left():
    """Each attempt to connect to a deleted pod would block the launcher, and delay the restart."""
    agent = Mock(_settings=Mock(job_id="job", coordinator=""), _coordinator="host 7 old")
    agent._locks().locks = []
    Rendezvous._locate_coordinator(agent)
    agent._located.assert_called_once_with()


def test_an_evicted_launcher_does_not_wait_again_after_its_workers_have_stored_their_step(monkeypatch):
    """The other launchers have had enough time to announce that they stop too."""
    monkeypatch.setattr(rendezvous, "time", Mock(monotonic=lambda: 100.0, sleep=Mock(side_effect=AssertionError)))
    agent = Mock(_stopping_since_s=99.0 - rendezvous.DEPARTURE_S, _lock=None)
    agent._any_stopping.return_value = False
    Rendezvous.leave(agent, finished=False, grace_s=300)
    agent._address_lock.release.assert_called_once_with()


def test_coordinator_reads_pending_messages_before_a_local_failure():
    """Another machine may have announced a preemption, in which case the local exit must not use up a restart."""
    job = Mock(code=None)
    JobTogether._exited(job, 0, Mock(started_s=0.0), 1)
    assert [name for name, *_ in job.mock_calls][:3] == ["_coordinator.serve", "_restart_obstacle", "_report"]


def test_launcher_uses_the_published_address_if_the_name_leads_only_to_the_server(monkeypatch):
    """A Kubernetes Service forwards only the server's ports. The workers get the address that worked as MASTER_ADDR."""
    monkeypatch.delenv("MASTER_ADDR", raising=False)
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as closed:
        port = listener.getsockname()[1]
        closed.bind(("127.0.0.2", port))
        place, agent = Mock(hosts=("127.0.0.2:7101",)), Mock(coordinator=("127.0.0.1", port, "token"))
        lines, plan = [], Mock(nodes=1, node_rank=1, **LIMITS)
        job = JobTogether(plan, (), lines.append, (), None, lambda: _locate(place, None, agent), 600)
        with job._selector:
            job._connect()
            assert (job._master_address, lines) == ("127.0.0.1", [])
            with closing(job._connection), listener.accept()[0] as accepted:
                assert accepted.recv(100) == b'["hello", "token", 1]\n'


def test_node_rank_0_gives_its_own_workers_the_published_address(monkeypatch):
    """With hostNetwork, the pod's own name also leads to its Service."""
    monkeypatch.delenv("MASTER_ADDR", raising=False)
    place, agent, own = Mock(hosts=("train-0:7101",)), Mock(coordinator=("127.0.0.1", 1, "token")), Mock()
    job = JobTogether(Mock(nodes=1, **LIMITS), (), print, (), own, lambda: _locate(place, own, agent), 600)
    with job._selector:
        job._connect()
    assert job._master_address == "127.0.0.1"
