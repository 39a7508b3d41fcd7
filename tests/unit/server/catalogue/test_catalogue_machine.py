"""The metadata group's state machine: command results, deduplication of retries, and snapshots."""

import hashlib
from collections.abc import Callable

import pytest

from paramserver.common.errors import Reason
from paramserver.model.spec import ModelSpec
from paramserver.server.catalogue import sessions
from paramserver.server.catalogue.commands import (
    ClaimInitialization,
    ClaimRank,
    ClientCommand,
    CreateModel,
    ExpireLease,
    ModelOpened,
    OpenSession,
    RegisterNode,
    ReleaseRank,
    ShardCreated,
)
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.sessions import ANSWERS_MAX, CommandResult
from paramserver.server.catalogue.state import NodeRecord
from tests.unit.server.catalogue.machine_helpers import GROUPS, Driver, secret, spec


@pytest.fixture
def driver() -> Driver:
    return Driver()


@pytest.fixture
def anna(driver: Driver) -> Callable[..., CommandResult]:
    session = driver.session("anna")
    return lambda command, sequence=None: driver.client("anna", session, command, sequence)


@pytest.fixture
def bert(driver: Driver) -> Callable[..., CommandResult]:
    session = driver.session("bert")
    return lambda command, sequence=None: driver.client("bert", session, command, sequence)


Client = Callable[..., CommandResult]


# --- sessions


def test_the_same_client_gets_the_same_session(driver: Driver) -> None:
    assert driver.session("anna") == driver.session("anna") == 1
    assert driver.session("bert") == 2


def test_client_id_with_wrong_secret_is_rejected(driver: Driver) -> None:
    driver.session("anna")
    client = hashlib.sha256(b"anna").digest()[:16]
    assert driver.server(OpenSession(client, secret("mallory"), "anna")).reason == Reason.WRONG_SECRET


def test_command_with_another_clients_session_is_rejected(driver: Driver, anna: Client) -> None:
    result = driver.client("mallory", 1, CreateModel(spec()))
    assert result.reason == Reason.WRONG_SECRET
    assert not driver.machine.models


def test_unknown_session_is_rejected_and_not_created(driver: Driver) -> None:
    assert driver.client("anna", 99, CreateModel(spec())).reason == Reason.UNKNOWN_SESSION
    assert driver.machine.session(99) is None


def test_a_client_command_needs_a_session(driver: Driver) -> None:
    assert driver.server(CreateModel(spec())).reason == Reason.UNKNOWN_SESSION


def test_retried_command_returns_first_result_without_reapplying(driver: Driver, anna: Client) -> None:
    anna(CreateModel(spec()))
    first = anna(ClaimRank(1, 1, 0), sequence=100)
    again = anna(ClaimRank(1, 1, 0), sequence=100)
    assert first == again
    assert driver.machine.models[1].leases[0].epoch == 1
    assert driver.machine.models[1].view.number == first.view


def test_unseen_lower_sequence_number_is_accepted(driver: Driver, anna: Client) -> None:
    anna(CreateModel(spec()), sequence=5)
    assert anna(ClaimRank(1, 1, 0), sequence=4).ok  # This command was reordered, not retried.


def test_retry_is_rejected_after_its_result_is_evicted(driver: Driver, anna: Client) -> None:
    """Later commands evict the cached result of sequence number 1. Reusing that number fails and changes nothing."""
    anna(CreateModel(spec()), sequence=1)
    for sequence in range(2, ANSWERS_MAX + 2):
        anna(ClaimRank(1, 1, 0), sequence=sequence)
    view = driver.machine.models[1].view
    result = anna(ClaimRank(1, 1, 0), sequence=1)
    assert result.reason == Reason.OUT_OF_ORDER
    assert driver.machine.models[1].view == view


def test_the_least_recently_used_session_without_a_lease_is_forgotten() -> None:
    """With room for two sessions, a third evicts the one that holds no rank. The evicted client gets a new session
    ID when it returns.
    """
    machine = CatalogueMachine(GROUPS)
    machine._sessions = sessions.Sessions(sessions_max=2)
    driver = Driver(machine)
    first, second = driver.session("first"), driver.session("second")
    driver.client("first", first, CreateModel(spec()))
    driver.client("first", first, ClaimRank(1, 1, 0))
    driver.client("second", second, ClaimInitialization(9, 1))
    third = driver.session("third")
    assert machine.session(first) is not None, "a session that holds a rank must not be evicted"
    assert machine.session(second) is None
    assert third == 3
    assert driver.session("second") == 4, "IDs must not be reused"


# --- models


def test_creating_again_with_the_same_spec_gives_the_same_id(anna: Client, bert: Client) -> None:
    assert anna(CreateModel(spec())).value == 1
    assert bert(CreateModel(spec())).value == 1
    assert bert(CreateModel(spec("other"))).value == 2


@pytest.mark.parametrize("other", [spec(rate=0.25), spec(blocks=7), spec(ranks=3)])
def test_creating_again_with_a_different_spec_is_rejected(anna: Client, other: ModelSpec) -> None:
    anna(CreateModel(spec()))
    result = anna(CreateModel(other))
    assert (result.reason, result.value) == (Reason.SPEC_MISMATCH, 1)


def test_state_machine_rejects_an_invalid_spec(driver: Driver, anna: Client) -> None:
    assert anna(CreateModel(spec("a/b"))).reason == Reason.INVALID
    assert not driver.machine.models


@pytest.mark.parametrize("blocks", [1, 2, 3, 4, 7, 100])
def test_shards_cover_all_blocks_once_in_order(driver: Driver, anna: Client, blocks: int) -> None:
    """The shards are contiguous ranges in distinct groups, and their sizes differ by at most one block."""
    anna(CreateModel(spec(blocks=blocks)))
    shards = driver.machine.models[1].shards
    covered = [block for shard in shards for block in range(shard.first_block, shard.first_block + shard.blocks)]
    assert covered == list(range(blocks))
    sizes = [shard.blocks for shard in shards]
    assert max(sizes) - min(sizes) <= 1
    assert len({shard.group for shard in shards}) == len(shards) == min(blocks, 3)


def test_small_models_start_in_different_groups(driver: Driver, anna: Client) -> None:
    for name in ("a", "b", "c"):
        anna(CreateModel(spec(name, blocks=1)))
    assert sorted(model.shards[0].group for model in driver.machine.models.values()) == [1, 2, 3]


def test_a_model_is_complete_when_every_group_has_its_shard(driver: Driver, anna: Client) -> None:
    anna(CreateModel(spec()))
    for group in GROUPS:
        assert not driver.machine.models[1].complete
        assert driver.server(ShardCreated(1, 1, group)).ok
    assert driver.machine.models[1].complete
    assert driver.server(ShardCreated(1, 1, 9)).reason == Reason.NOT_FOUND


# --- initial values


def test_one_client_at_a_time_sends_initial_values(driver: Driver, anna: Client, bert: Client) -> None:
    anna(CreateModel(spec()))
    assert anna(ClaimInitialization(1, 1)).value == 1
    rejected = bert(ClaimInitialization(1, 1))
    assert (rejected.ok, rejected.holder) == (False, 1)
    assert anna(ClaimInitialization(1, 1)).value == 2, "a restarted client resumes with a higher epoch"


def test_another_client_initializes_after_the_lease_expires(driver: Driver, anna: Client, bert: Client) -> None:
    anna(CreateModel(spec()))
    anna(ClaimInitialization(1, 1))
    assert driver.server(ExpireLease(1, 0, 1, initialization=True)).ok
    assert bert(ClaimInitialization(1, 1)).value == 2
    assert anna(ModelOpened(1, 1, 1)).reason == Reason.STALE_LEASE
    assert bert(ModelOpened(1, 1, 2)).ok


def test_initialization_lease_expiry_with_stale_epoch_is_rejected(driver: Driver, anna: Client) -> None:
    anna(CreateModel(spec()))
    anna(ClaimInitialization(1, 1))
    anna(ClaimInitialization(1, 1))
    assert driver.server(ExpireLease(1, 0, 1, initialization=True)).reason == Reason.STALE_LEASE
    assert driver.machine.models[1].initialization.session == 1


def test_an_open_model_gives_no_initialization_lease(driver: Driver, anna: Client, bert: Client) -> None:
    """Once the model is open, every initialization claim fails. Repeating the open command succeeds only with the
    original epoch.
    """
    anna(CreateModel(spec()))
    anna(ClaimInitialization(1, 1))
    anna(ModelOpened(1, 1, 1))
    assert driver.machine.models[1].open
    for client in (anna, bert):
        assert client(ClaimInitialization(1, 1)).reason == Reason.ALREADY_OPEN
    assert anna(ModelOpened(1, 1, 1)).ok, "opening is idempotent"
    assert anna(ModelOpened(1, 1, 2)).reason == Reason.ALREADY_OPEN


def test_only_the_lease_holder_can_open_the_model(anna: Client, bert: Client) -> None:
    anna(CreateModel(spec()))
    anna(ClaimInitialization(1, 1))
    assert bert(ModelOpened(1, 1, 1)).reason == Reason.STALE_LEASE


# --- ranks and views


def test_the_first_view_holds_all_ranks_and_none_is_taken(driver: Driver, anna: Client) -> None:
    anna(CreateModel(spec(ranks=3)))
    model = driver.machine.models[1]
    assert (model.view.number, model.view.lease_epochs) == (1, (0, 0, 0))


def test_each_claim_is_a_new_view(driver: Driver, anna: Client, bert: Client) -> None:
    anna(CreateModel(spec()))
    assert (anna(ClaimRank(1, 1, 0)).view, bert(ClaimRank(1, 1, 1)).view) == (2, 3)
    assert driver.machine.models[1].view.lease_epochs == (1, 1)


def test_holder_reclaims_its_rank_immediately_with_a_higher_epoch(driver: Driver, anna: Client) -> None:
    anna(CreateModel(spec()))
    anna(ClaimRank(1, 1, 0))
    again = anna(ClaimRank(1, 1, 0))
    assert (again.value, again.view) == (2, 3)
    assert driver.machine.models[1].view.lease_epochs == (2, 0)


def test_claim_of_a_held_rank_fails_and_names_the_holder(anna: Client, bert: Client) -> None:
    anna(CreateModel(spec()))
    anna(ClaimRank(1, 1, 0))
    rejected = bert(ClaimRank(1, 1, 0))
    assert (rejected.reason, rejected.holder) == (Reason.RANK_TAKEN, 1)


def test_another_client_claims_an_expired_rank_with_a_higher_epoch(driver: Driver, anna: Client, bert: Client) -> None:
    anna(CreateModel(spec()))
    anna(ClaimRank(1, 1, 0))
    assert driver.server(ExpireLease(1, 0, 1)).ok
    assert driver.machine.models[1].view.number == 2, "the step still waits for the rank, so the view is unchanged"
    assert bert(ClaimRank(1, 1, 0)).value == 2
    assert anna(ClaimRank(1, 1, 0)).reason == Reason.RANK_TAKEN


def test_rank_lease_expiry_with_stale_epoch_is_rejected(driver: Driver, anna: Client) -> None:
    anna(CreateModel(spec()))
    anna(ClaimRank(1, 1, 0))
    anna(ClaimRank(1, 1, 0))
    assert driver.server(ExpireLease(1, 0, 1)).reason == Reason.STALE_LEASE
    assert driver.machine.models[1].leases[0].held


def test_a_released_rank_is_free(anna: Client, bert: Client) -> None:
    anna(CreateModel(spec()))
    anna(ClaimRank(1, 1, 0))
    assert bert(ReleaseRank(1, 0, 1)).reason == Reason.STALE_LEASE
    assert anna(ReleaseRank(1, 0, 1)).ok
    assert bert(ClaimRank(1, 1, 0)).value == 2


@pytest.mark.parametrize("rank", [2, 63, 2**31])
def test_out_of_range_rank_is_rejected(anna: Client, rank: int) -> None:
    anna(CreateModel(spec()))
    assert anna(ClaimRank(1, 1, rank)).reason == Reason.INVALID


@pytest.mark.parametrize("command", [ClaimRank(7, 1, 0), ClaimInitialization(7, 1), ModelOpened(7, 1, 1)])
def test_unknown_model_is_named_in_the_error(anna: Client, command: ClientCommand) -> None:
    result = anna(command)
    assert (result.reason, "7" in result.message) == (Reason.NOT_FOUND, True)


def test_claim_with_wrong_generation_is_rejected(anna: Client) -> None:
    anna(CreateModel(spec()))
    assert anna(ClaimRank(1, 2, 0)).reason == Reason.STALE_EPOCH


# --- the log's bytes and snapshots


@pytest.mark.parametrize("payload", [b"", b"\x20", b"\x20\x02abc", b"\x20\x01\xff\xff\xff", b"\x20\x01", b"garbage"])
def test_malformed_command_is_rejected(driver: Driver, payload: bytes) -> None:
    assert driver.raw(payload).reason == Reason.INVALID


def populated_machine(driver: Driver) -> CatalogueMachine:
    session = driver.session("anna")
    for name in ("a", "b"):
        driver.client("anna", session, CreateModel(spec(name)))
    driver.client("anna", session, ClaimInitialization(1, 1))
    driver.client("anna", session, ModelOpened(1, 1, 1))
    driver.client("anna", session, ClaimInitialization(2, 1))
    driver.client("anna", session, ClaimRank(1, 1, 1))
    driver.client("anna", session, ClaimRank(1, 1, 7))
    driver.server(ShardCreated(1, 1, 2))
    driver.server(RegisterNode(NodeRecord(1, "127.0.0.1:7001", b"u" * 16)))
    driver.session("bert")
    return driver.machine


@pytest.mark.parametrize("chunk_bytes", [1, 100, 1 << 20])
def test_snapshot_restores_the_complete_state(driver: Driver, chunk_bytes: int) -> None:
    """A snapshot that is read in chunks of any size restores the same models, nodes and sessions."""
    machine = populated_machine(driver)
    raw = b"".join(bytes(chunk) for chunk in machine.snapshot())
    copy = CatalogueMachine(GROUPS)
    copy.restore(memoryview(raw[i : i + chunk_bytes]) for i in range(0, len(raw), chunk_bytes))
    assert (copy.models, copy.nodes) == (machine.models, machine.nodes)
    assert list(copy._sessions) == list(machine._sessions)
    assert b"".join(bytes(chunk) for chunk in copy.snapshot()) == raw
    # Both machines must also handle further commands and retries identically.
    other = Driver(copy)
    other.sequence = driver.sequence
    for replica in (driver, other):
        assert replica.client("anna", 1, ClaimRank(1, 1, 1), sequence=6) == replica.client(
            "anna", 1, ClaimRank(1, 1, 1), 6
        )
    for replica in (driver, other):
        replica.client("anna", 1, CreateModel(spec("c")), sequence=50)
        replica.session("carl")
    assert copy.models == machine.models
    assert list(copy._sessions) == list(machine._sessions)


def test_restoring_replaces_everything(driver: Driver) -> None:
    """Restoring an empty snapshot removes all models and nodes and resets the session counter."""
    machine = populated_machine(driver)
    empty = CatalogueMachine(GROUPS)
    machine.restore(memoryview(bytes(chunk)) for chunk in empty.snapshot())
    assert not machine.models
    assert not machine.nodes
    assert machine.size_bytes() == 0
    assert driver.session("zoe") == 1
