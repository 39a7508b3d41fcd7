"""Tests for client sessions: section 6.3 of "Consensus: Bridging Theory and Practice" (Ongaro, 2014).

The tests run the real catalogue and shard state machines on real Raft cores.

The implementation differs from the dissertation in two ways. First, clients do not report their oldest outstanding
request. The state machine keeps a limited number of responses and rejects older sequence numbers. Second, pushes need
no session table, because a block's version identifies the next step that it accepts.
"""

from collections.abc import Callable, Iterable

import pytest

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason
from paramserver.consensus.core.interface import EntryKind
from paramserver.server.catalogue import commands, sessions
from paramserver.server.catalogue.commands import ClaimRank, ClientCommand, CommandEnvelope, CreateModel, OpenSession
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.sessions import ANSWERS_MAX, CommandResult
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import Duplicate, Updated
from tests.unit.consensus.core.harness import AppendRequest, Cluster, Host
from tests.unit.server.catalogue.machine_helpers import GROUPS, Driver, secret, spec
from tests.unit.server.shard.kit import as_entry, model_spec, opening_commands, update_command

CLAIM = ClaimRank(1, 1, 0)


def request(command: ClientCommand, sequence: int, *, name: str = "anna", session: int = 1) -> bytes:
    return commands.encode(CommandEnvelope(command, session, sequence, secret(name)))


def open_session_command(name: str = "anna") -> bytes:
    return commands.encode(CommandEnvelope(OpenSession(name.encode().ljust(16), secret(name), name)))


class Replicated:
    """A state machine replicated on three cores. `responses` maps each replica to its command results, in log order."""

    def __init__(self, machine: Callable[[], CatalogueMachine | ShardMachine]) -> None:
        self.cluster = Cluster.of_size(3)
        self.make = machine
        self.responses: dict[int, list[object]] = {}
        self.cluster.elect()

    def propose(self, *payloads: bytes | memoryview, at: Host | None = None, settle: bool = True) -> Host:
        host = at or self.cluster.leader()
        for payload in payloads:
            host.core.propose(payload, crc32c(payload))
        if settle:
            self.cluster.run(200)
        return host

    def machines(self) -> Iterable[CatalogueMachine | ShardMachine]:
        """Yield a new state machine for each running replica, with that replica's committed log applied."""
        for host in self.cluster.up():
            machine = self.make()
            applied = [entry for entry in host.applied if entry.kind is EntryKind.NORMAL]
            self.responses[host.replica] = [machine.apply(entry) for entry in applied]
            yield machine

    def crash_leader_before_response(self, payload: bytes | memoryview) -> None:
        """Replicate the command to one follower, crash the leader before it responds, and elect a new leader."""
        leader = self.cluster.leader()
        receiver = next(host for host in self.cluster.up() if host is not leader)
        sent = self.propose(payload, at=leader, settle=False).drain()
        for message in sent:
            if isinstance(message, AppendRequest) and message.to == receiver.replica:
                self.cluster.deliver(message)
        receiver.persist()
        receiver.sent.clear()
        self.cluster.down.add(leader.replica)
        self.cluster.run(2000)


def catalogue() -> CatalogueMachine:
    return CatalogueMachine(GROUPS)


def test_6_3_a_command_in_the_log_twice_is_executed_once() -> None:
    """A client retries a rank claim after a failover. The claim is logged twice but grants only one lease.

    "If the leader crashes after committing the log entry but before responding to the client, the client will retry the
    command with a new leader, causing it to be executed a second time. The solution is for clients to assign unique
    serial numbers to every command."
    """
    group = Replicated(catalogue)
    group.propose(open_session_command(), request(CreateModel(spec()), 1))
    group.crash_leader_before_response(request(CLAIM, 2))
    group.propose(request(CLAIM, 2))
    for machine in group.machines():
        assert isinstance(machine, CatalogueMachine)
        assert machine.models[1].leases[0].epoch == 1
        assert machine.models[1].view.number == 2
    for responses in group.responses.values():
        assert len(responses) == 4, "the claim must be in the log twice"


def test_6_3_retried_command_returns_the_stored_response() -> None:
    """Request 2 is retried after request 3. It returns its original response and grants no new lease.

    "The state machine tracks the latest serial number processed for each client, along with the associated response. If
    it receives a command whose serial number has already been executed, it responds immediately without re-executing
    the request."
    """
    group = Replicated(catalogue)
    group.propose(open_session_command(), request(CreateModel(spec()), 1), request(CLAIM, 2))
    group.propose(request(CLAIM, 3))
    group.propose(request(CLAIM, 2))
    for machine in group.machines():
        assert isinstance(machine, CatalogueMachine)
        assert machine.models[1].leases[0].epoch == 2
    for responses in group.responses.values():
        _, _, first, second, again = responses
        assert again == first
        assert again != second


def test_6_3_client_may_have_several_commands_in_flight() -> None:
    """Request 3 arrives before request 2. Both are executed, and a retry of either returns its original response."""
    driver = Driver()
    session = driver.session("anna")
    driver.client("anna", session, CreateModel(spec("a")), 1)
    late = driver.client("anna", session, CreateModel(spec("b")), 3)
    overtaken = driver.client("anna", session, CreateModel(spec("c")), 2)
    assert overtaken.ok
    for command, sequence, response in ((spec("b"), 3, late), (spec("c"), 2, overtaken)):
        assert driver.client("anna", session, CreateModel(command), sequence) == response
    assert sorted(model.spec.name for model in driver.machine.models.values()) == ["a", "b", "c"]


def test_6_3_retry_is_rejected_after_its_response_was_discarded() -> None:
    """A session keeps at most `ANSWERS_MAX` responses. A retry of an older request is rejected and has no effect."""
    driver = Driver()
    session = driver.session("anna")
    driver.client("anna", session, CreateModel(spec()), 1)
    for sequence in range(2, ANSWERS_MAX + 10):
        driver.client("anna", session, CLAIM, sequence)
        kept = driver.machine.session(session)
        assert kept is not None
        assert len(kept.answers) <= ANSWERS_MAX
    epoch = driver.machine.models[1].leases[0].epoch
    assert driver.client("anna", session, CLAIM, 2).reason == Reason.OUT_OF_ORDER
    assert driver.machine.models[1].leases[0].epoch == epoch


def test_6_3_all_replicas_assign_the_same_session_ids() -> None:
    """RegisterClient is a log entry (figure 6.1). Two clients get IDs 1 and 2 on every replica, even after a retry."""
    group = Replicated(catalogue)
    group.propose(open_session_command("anna"), open_session_command("bert"), open_session_command("anna"))
    list(group.machines())
    for responses in group.responses.values():
        assert [response.value for response in responses if isinstance(response, CommandResult)] == [1, 2, 1]


def test_6_3_servers_agree_on_when_to_expire_a_session() -> None:
    """With a limit of two sessions, opening a third evicts the least recently used session on every replica."""

    def bounded() -> CatalogueMachine:
        machine = CatalogueMachine(GROUPS)
        machine._sessions = sessions.Sessions(sessions_max=2)
        return machine

    group = Replicated(bounded)
    group.propose(
        open_session_command("anna"),
        open_session_command("bert"),
        request(CreateModel(spec()), 1),
        open_session_command("carl"),
    )
    kept = []
    for machine in group.machines():
        assert isinstance(machine, CatalogueMachine)
        kept.append([session.name for session in machine._sessions])
    assert kept == [["anna", "carl"]] * 3, "the least recently used session must be evicted"


def test_6_3_command_from_an_expired_session_is_rejected() -> None:
    """An evicted client gets `UNKNOWN_SESSION`. Treating it as a new client could execute a retry twice."""
    machine = CatalogueMachine(GROUPS)
    machine._sessions = sessions.Sessions(sessions_max=1)
    driver = Driver(machine)
    anna = driver.session("anna")
    driver.client("anna", anna, CreateModel(spec()), 1)
    bert = driver.session("bert")
    response = driver.client("anna", anna, CLAIM, 2)
    assert response.reason == Reason.UNKNOWN_SESSION
    assert not machine.models[1].leases[0].held
    assert bert != anna
    assert driver.session("anna") not in (anna, bert), "session IDs must not be reused"


def test_6_3_a_snapshot_holds_the_sessions() -> None:
    """A state machine that is restored from a snapshot recognizes a retry and returns the original response."""
    group = Replicated(catalogue)
    group.propose(open_session_command(), request(CreateModel(spec()), 1), request(CLAIM, 2))
    machine = next(iter(group.machines()))
    assert isinstance(machine, CatalogueMachine)
    copy = catalogue()
    copy.restore(memoryview(bytes(chunk)) for chunk in machine.snapshot())
    for replica in (machine, copy):
        driver = Driver(replica)
        assert driver.client("anna", 1, CLAIM, 2) == group.responses[1][2]
        assert replica.models[1].leases[0].epoch == 1


MODEL = model_spec(blocks=1)


@pytest.mark.parametrize("retries", [1, 3])
def test_6_3_step_logged_twice_updates_the_weights_once(retries: int) -> None:
    """A push is retried after a failover. The block's version identifies each retry as a duplicate
    (S1 exactly-once).
    """
    group = Replicated(lambda: ShardMachine(1))
    group.propose(*(as_entry(command).payload for command in opening_commands(MODEL)))
    push = as_entry(update_command(MODEL, 0, 0)).payload
    group.crash_leader_before_response(push)
    for _ in range(retries):
        group.propose(push)
    published = []
    for machine in group.machines():
        assert isinstance(machine, ShardMachine)
        (shard,) = machine.shards.values()
        assert shard.block_versions[0].weights is not None
        published.append((shard.block_versions[0].version, shard.block_versions[0].weights.tobytes()))
    assert [version for version, _ in published] == [1, 1]
    assert len(set(published)) == 1
    for responses in group.responses.values():
        kinds = [type(response) for response in responses[-1 - retries :]]
        assert kinds == [Updated] + [Duplicate] * retries
