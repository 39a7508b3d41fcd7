"""Durable with Flower's own strategies and a real server. The clients run in this process."""

import collections
import random
import threading
from pathlib import Path

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp import strategy as flwr
from flwr.supercore.task_identity import TaskIdentity

import paramserver
from paramserver.cli import entry
from paramserver.errors import FailedPrecondition, InvalidArgument, NonFinite, RankTaken
from paramserver.flower import Durable
from paramserver.lab.cluster import Cluster
from paramserver.model.versions import FLOWER_STATE, state_name
from tests.adapters.flower.app import regression

ROUNDS = 4
FIXTURE = Path(__file__).parents[2] / "compat" / "flower-1.safetensors"


@pytest.fixture(scope="module")
def servers():
    with Cluster(1) as cluster:
        yield cluster.endpoints


@pytest.fixture
def client(servers):
    with paramserver.connect(servers, timeout=100) as connected:
        yield connected


@pytest.fixture(autouse=True)
def identity(monkeypatch):
    """Flower's runtime sets these before it creates messages."""
    for name in ("_task_id", "_run_id", "_node_id"):
        monkeypatch.setattr(TaskIdentity, name, 1)


class Crash(Exception):
    pass


class Grid:
    def __init__(self, crash_at=None):
        self.exchanges, self.crash_at = 0, crash_at

    def get_node_ids(self):
        return range(1, 11)

    def send_and_receive(self, messages, timeout):
        self.exchanges += 1
        if self.exchanges == self.crash_at:
            raise Crash
        return [
            regression.reply(message, message.metadata.dst_node_id) for message in sorted(messages, key=destination)
        ]

    def push_messages(self, messages):
        """Flower's own loop exchanges messages in two calls, and matches replies by the ids."""
        for message in messages:
            vars(message.metadata)["_message_id"] = str(destination(message))
        self.replies = self.send_and_receive(messages, None)
        return [message.metadata.message_id for message in messages]

    def pull_messages(self, _):
        return self.replies


def destination(message):
    return message.metadata.dst_node_id


class Custom(flwr.FedAdagrad):
    """Decays the rate in the configuration, as Flower's tutorial does, and keeps other kinds of state."""

    def __init__(self, **options):
        super().__init__(**options)
        self.directory = Path("outputs")
        self.generator = np.random.default_rng(5)
        self.history = collections.defaultdict(list)

    def configure_train(self, server_round, arrays, config, grid):
        self.history[server_round % 2].append(MetricRecord({"lr": config["lr"]}))
        self.last = self.history[server_round % 2][0]
        assert isinstance(self.last, MetricRecord)
        config["lr"] = (config["lr"] + self.last["lr"]) * self.generator.uniform(0.3, 0.5)
        return super().configure_train(server_round, arrays, config, grid)


SAMPLED = {"fraction_train": 0.7, "fraction_evaluate": 0.3}
STRATEGIES = {
    **{
        name: lambda name=name: getattr(flwr, name)(**SAMPLED)
        for name in ("FedAvg", "FedAdam", "FedYogi", "FedAdagrad", "FedProx", "FedMedian", "FedTrimmedAvg", "Krum")
    },
    "FedAvgM": lambda: flwr.FedAvgM(server_momentum=0.9, **SAMPLED),
    "QFedAvg": lambda: flwr.QFedAvg(0.05, **SAMPLED),
    "adaptive": lambda: flwr.DifferentialPrivacyServerSideAdaptiveClipping(flwr.FedAdam(**SAMPLED), 0.1, 7),
    "fixed": lambda: flwr.DifferentialPrivacyServerSideFixedClipping(flwr.FedAvg(**SAMPLED), 0.1, 1.0, 7),
    "custom": lambda: Custom(**SAMPLED),
}


def start(strategy, grid=None, seed=0, arrays=None, rounds=ROUNDS, evaluate_fn=None):
    def norm(number, arrays):
        return MetricRecord({"norm": float(np.linalg.norm(arrays["w"].numpy()))})

    random.seed(seed)
    np.random.seed(seed)
    arrays, config = arrays or regression.initial(), ConfigRecord({"lr": 0.05})
    result = strategy.start(grid or Grid(), arrays, rounds, train_config=config, evaluate_fn=evaluate_fn or norm)
    weights = [(key, array.dtype, array.numpy().tobytes()) for key, array in result.arrays.items()]
    return weights, result.train_metrics_clientapp, result.evaluate_metrics_clientapp, result.evaluate_metrics_serverapp


@pytest.mark.parametrize("kind", STRATEGIES)
@pytest.mark.rotating(4)
def test_resumed_run_matches_plain_flower(client, kind):
    """After a crash at each of five points, the run repeats at most one round and gets Flower's weights and metrics."""
    for seed, crash_at in enumerate((1, 2, 3, 6, 7)):
        name = f"{kind}-{seed}"
        with pytest.raises(Crash):
            start(Durable(STRATEGIES[kind](), name, servers=client), Grid(crash_at), seed)
        resumed = start(Durable(STRATEGIES[kind](), name, servers=client), grid := Grid(), seed)
        assert resumed == start(STRATEGIES[kind](), seed=seed)
        assert crash_at + grid.exchanges <= 2 * ROUNDS + 2


def test_a_seed_fixes_the_sampling_although_flower_draws_from_the_same_generator(client):
    """The result depends only on `seed`, even if other code draws from the global generator and shuffles the nodes."""

    class Jittery(Grid):
        def get_node_ids(self):
            return random.sample(range(1, 11), 10)

    def weights(seed, other_draws):
        durable = Durable(flwr.FedAvg(**SAMPLED), f"seeded-{seed}-{other_draws}", servers=client, seed=seed)
        return start(durable, Jittery(), other_draws)[0]

    assert weights(1, 0) == weights(1, 1) != weights(2, 0)


def test_a_run_of_format_1_resumes(client):
    """A stored format 1 run resumes after round 2 and matches plain FedAdam."""
    with paramserver.Publisher(client, "stored") as publisher:
        publisher.publish(paramserver.load_weights(FIXTURE), version=2)
    resumed = start(Durable(flwr.FedAdam(), "stored", servers=client), grid := Grid())
    assert grid.exchanges == 5
    for (_, dtype, actual), (_, _, expected) in zip(resumed[0], start(flwr.FedAdam())[0], strict=True):
        np.testing.assert_allclose(np.frombuffer(actual, dtype), np.frombuffer(expected, dtype), rtol=1e-4)


class Failing(Grid):
    """In these rounds, clients fail in training: all with an error, all by timing out, or only one."""

    def __init__(self, rounds, how="error"):
        super().__init__()
        self.rounds, self.how = rounds, how

    def send_and_receive(self, messages, timeout):
        replies = super().send_and_receive(messages := sorted(messages, key=destination), timeout)
        if self.exchanges % 2 == 0 or (self.exchanges + 1) // 2 not in self.rounds:
            return replies
        errors = [Message(Error(2, "no module named torch"), reply_to=message) for message in messages]
        return {"error": errors, "timeout": [], "one": errors[:1] + replies[1:]}[self.how]


@pytest.mark.parametrize(
    ("kind", "how", "cause"),
    [("FedAvg", "error", "7 of 7 .*no module named"), ("FedAdam", "timeout", "no reply"), ("fixed", "one", "1 of 7")],
)
def test_rounds_without_a_result_are_repeated_by_the_next_run(client, kind, how, cause):
    """Clients fail in rounds 2 to 4, so the run raises with the cause. A restart resumes after round 1."""
    with pytest.raises(FailedPrecondition, match=f"after round 1 had a result.*{cause}"):
        start(Durable(STRATEGIES[kind](), f"failing-{how}", servers=client), Failing({2, 3, 4}, how))
    assert client.describe(f"failing-{how}").published[-1].version == 1
    assert start(Durable(STRATEGIES[kind](), f"failing-{how}", servers=client)) == start(STRATEGIES[kind]())


def test_run_continues_after_a_failed_round_like_plain_flower(client):
    result = start(Durable(STRATEGIES["FedAdam"](), "hiccup", servers=client), Failing({2}))
    assert result == start(STRATEGIES["FedAdam"](), Failing({2}))


class Keeping(flwr.FedAdam):
    """Assigns a value in the first round, and deletes an attribute."""

    def __init__(self, make=None):
        super().__init__()
        self.make, self.kept, self.warm_up = make, {}, True
        self.losses = collections.defaultdict(lambda: collections.defaultdict(list))

    def configure_train(self, server_round, *arguments):
        self.losses[server_round]["train"].append(0.5)
        if server_round == 1:
            self.kept = self.make()
            del self.warm_up
        return super().configure_train(server_round, *arguments)


def nested():
    return {
        "counts": collections.defaultdict(int, a=1),
        "recent": collections.deque([MetricRecord({"loss": 0.5})], maxlen=3),
        "reply": RecordDict({"config": ConfigRecord({"lr": 0.1})}),
        "rest": [collections.Counter("aab"), collections.OrderedDict(b=(1, {2})), np.float32(2), np.ones(2, np.int8)],
    }


def assert_restored(strategy):
    assert repr(strategy.kept) == repr(nested())
    assert [type(value) for value in strategy.kept.values()] == [type(value) for value in nested().values()]
    assert type(strategy.kept["recent"][0]) is MetricRecord
    assert (strategy.losses[1]["train"], strategy.losses[1]["new"], strategy.losses[9]["new"]) == ([0.5], [], [])
    assert not hasattr(strategy, "warm_up")


def test_restored_state_keeps_its_types(client):
    start(Durable(Keeping(nested), "typed", servers=client), rounds=2)
    start(Durable(resumed := Keeping(nested), "typed", servers=client))
    assert_restored(resumed)


def test_a_run_of_format_2_resumes(client):
    with paramserver.Publisher(client, "stored 2") as publisher:
        publisher.publish(paramserver.load_weights(FIXTURE.with_stem("flower-2")), version=2)
    start(Durable(resumed := Keeping(nested), "stored 2", servers=client))
    assert_restored(resumed)


def test_a_run_of_format_3_resumes(client):
    """The fixture has the tensors of both names."""
    arrays = dict(paramserver.load_weights(FIXTURE.with_stem("flower-3")))
    state = {FLOWER_STATE: arrays.pop(FLOWER_STATE)}
    for name, tensors in (state_name("stored 3"), state), ("stored 3", arrays):
        with paramserver.Publisher(client, name) as publisher:
            publisher.publish(tensors, version=2)
    start(Durable(resumed := Keeping(nested), "stored 3", servers=client))
    assert_restored(resumed)


def test_exports_and_subscribers_get_only_the_arrays(servers, client, tmp_path):
    """The state would reveal the privacy noise. A new run does not have it among its weights, and an old one does."""
    start(Durable(STRATEGIES["fixed"](), "private", servers=client), rounds=1)
    with paramserver.Publisher(client, "private 2") as publisher:
        publisher.publish(paramserver.load_weights(FIXTURE.with_stem("flower-2")), version=2)
    for name in ("private", "private 2"):
        assert entry.run(["model", "export", name, str(path := tmp_path / "e.safetensors"), "--servers", servers]) == 0
        weights = paramserver.Subscriber(client, name).pull()
        assert set(paramserver.load_weights(path)) == set(weights) == set(regression.initial())
        assert len(weights.safetensors) < 1000
    assert client.describe("private").published[-1].size < 1000  # NumPy's generator alone has 2,496 bytes.


def die_between_the_writes_of_round_2(servers, monkeypatch):
    publish = paramserver.Publisher.publish

    def dying(publisher, weights, *, version):
        if (publisher.name, version) == ("torn", 2):
            raise Crash
        return publish(publisher, weights, version=version)

    with monkeypatch.context() as patch:
        patch.setattr(paramserver.Publisher, "publish", dying)
        with pytest.raises(Crash):
            start(Durable(flwr.FedAdam(), "torn", servers=servers))


def test_a_round_whose_state_was_stored_without_its_arrays_is_repeated(client, monkeypatch):
    """The next ServerApp has another setting, so it stores another state for that round."""
    die_between_the_writes_of_round_2(client, monkeypatch)
    start(Durable(flwr.FedAdam(), "intact", servers=client), rounds=1)
    torn, intact = (start(Durable(flwr.FedAdam(eta=0.5), name, servers=client)) for name in ("torn", "intact"))
    assert torn == intact


def test_a_round_without_its_arrays_is_repeated_while_a_server_is_missing(monkeypatch):
    """After a restart of the cluster, the leader has never heard from server 3."""
    with Cluster(3) as cluster:
        die_between_the_writes_of_round_2(cluster.endpoints, monkeypatch)
        for node in (1, 2, 3):
            cluster.kill(node)
        for node in (1, 2):
            cluster.start_server(node, wait=False)
        cluster.await_ready((1, 2))
        assert list(start(Durable(flwr.FedAdam(eta=0.5), "torn", servers=cluster.endpoints))[1]) == [1, 2, 3, 4]


def test_the_state_follows_a_rollback_a_restore_and_a_deletion(tmp_path):
    def durable(cluster):
        return Durable(STRATEGIES["adaptive"](), "moved", servers=cluster.endpoints)

    with Cluster(1) as cluster:
        start(durable(cluster), rounds=3)
        assert entry.run(["weights", "rollback", "moved", "--to", "2", "--servers", cluster.endpoints]) == 0
        assert entry.run(["backup", "create", str(tmp_path), "--servers", cluster.endpoints]) == 0
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints) as client:
        assert entry.run(["backup", "restore", str(tmp_path), "--servers", cluster.endpoints]) == 0
        assert start(durable(cluster), grid := Grid()) == start(STRATEGIES["adaptive"]())
        assert grid.exchanges == 5
        client.delete("moved")
        assert state_name("moved") not in [one.name for one in client.models()]


def test_arrays_with_the_state_of_another_server_app_are_rejected(client):
    start(Durable(flwr.FedAvg(), "mixed", servers=client), rounds=1)
    for name in (state_name("mixed"), "mixed"):
        with paramserver.Publisher(client, name) as publisher:
            tensors = paramserver.Subscriber(client, name).pull()
            publisher.publish({key: value + (key == "w") for key, value in tensors.items()}, version=2)
    with pytest.raises(FailedPrecondition, match="from different ServerApps"):
        start(Durable(flwr.FedAvg(), "mixed", servers=client))


class Series:
    def __array__(self, dtype=None, copy=None):
        return np.ones(2)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("Series", Series()),
        ("MaskedArray", np.ma.masked_array([1.0, 2.0], [True, False])),
        ("Scores", type("Scores", (dict,), {})(a=1)),
        ("Stack", type("Stack", (list,), {})([1])),
        ("UserDict", collections.UserDict(a=1)),
        ("defaultdict", collections.defaultdict(lambda: 1.0)),
    ],
)
def test_state_that_would_change_its_type_is_rejected_when_it_is_first_stored(client, name, value):
    with pytest.raises(InvalidArgument, match=rf"strategy\.kept\['a'\]\[0\] is a {name}"):
        start(Durable(Keeping(lambda: {"a": [value]}), name, servers=client))
    assert client.describe(name).published[-1].version == 0


def test_a_finished_run_can_be_extended_with_other_settings(servers, caplog):
    """A two-round run is extended to four rounds with a new `eta`. The new value is kept, and the change is logged."""
    start(Durable(flwr.FedAdam(), "extended", servers=servers), rounds=2)
    changed = flwr.FedAdam(eta=0.5)
    assert list(start(Durable(changed, "extended", servers=servers))[1]) == [1, 2, 3, 4]
    assert changed.eta == 0.5
    assert "strategy.eta differs" in caplog.text


STARTED = "paramserver.worker.adapters.flower.durable._started"
"""The set of runs that this process has started. Tests clear it to simulate a new process."""


def test_a_second_phase_under_the_same_name_is_rejected(client):
    """Passing a finished run's result as `initial_arrays` raises, unless more rounds are requested."""
    durable = Durable(flwr.FedAvg(), "phases", servers=client)
    first = durable.start(Grid(), regression.initial(), 1, train_config=ConfigRecord({"lr": 0.05}))
    with pytest.raises(FailedPrecondition, match="initial_arrays is the result of 'phases'"):
        start(durable, arrays=first.arrays, rounds=1)
    assert start(durable, arrays=first.arrays, rounds=2)[0] == start(flwr.FedAvg(), rounds=2)[0]


def test_other_initial_values_are_ignored_with_a_warning(client, caplog, monkeypatch):
    """A restart with different initial arrays logs a warning and continues from the stored run."""
    other = ArrayRecord({**regression.initial(), "w": Array(np.ones(8, np.float32))})
    for arrays, rounds, warns in (None, 1, False), (other, 1, True), (other, 2, True), (None, 2, False):
        caplog.clear()
        monkeypatch.setattr(STARTED, set())
        result = start(Durable(flwr.FedAvg(), "trials", servers=client), arrays=arrays, rounds=rounds)
        assert result[0] == start(flwr.FedAvg(), rounds=rounds)[0]
        assert ("Ignoring initial_arrays" in caplog.text) == warns


def test_a_trial_does_not_inherit_a_finished_run(client, monkeypatch):
    """Reusing a finished run's name raises in the same process, or in a new process with a different `eta`."""
    start(Durable(flwr.FedAdam(eta=0.1), "sweep", servers=client), rounds=1)
    with pytest.raises(FailedPrecondition, match="this process has opened it before"):
        start(Durable(flwr.FedAdam(eta=0.1), "sweep", servers=client), rounds=1)
    monkeypatch.setattr(STARTED, set())
    with pytest.raises(FailedPrecondition, match=r"strategy\.eta differs"):
        start(Durable(flwr.FedAdam(eta=0.2), "sweep", servers=client), rounds=1)


def test_another_strategy_or_other_arrays_are_rejected_and_change_nothing(client):
    """A different strategy, a different shape, fewer rounds or a non-Flower model each raise with the cause."""
    start(Durable(flwr.FedAdam(), "taken", servers=client))
    before = client.describe("taken").published
    wider = ArrayRecord({**regression.initial(), "w": Array(np.zeros(9, np.float32))})
    for strategy, options, cause in (
        (flwr.FedYogi(), {}, "started with FedAdam, not FedYogi"),
        (flwr.FedAdam(), {"arrays": wider}, r"'w' was float32 \(8,\), and is now float32 \(9,\)"),
        (flwr.FedAdam(), {"rounds": 2}, "has completed 4 rounds"),
    ):
        with pytest.raises(FailedPrecondition, match=cause):
            start(Durable(strategy, "taken", servers=client), **options)
    assert client.describe("taken").published == before
    with paramserver.Publisher(client, "policy") as publisher:
        publisher.publish({"w": np.ones(1)}, version=0)
    with pytest.raises(FailedPrecondition, match="not a Flower run"):
        start(Durable(flwr.FedAvg(), "policy", servers=client))


def test_unstorable_state_raises_with_the_attribute_name(client):
    """A lock is rejected before the model is created. A generator assigned later is rejected before round 1 is
    stored.
    """
    strategy = flwr.FedAvg()
    strategy.guard = threading.Lock()
    with pytest.raises(InvalidArgument, match=r"strategy\.guard is a lock(.|\n)*ignore=\['guard'\]"):
        start(Durable(strategy, "locked", servers=client))
    assert "locked" not in [model.name for model in client.models()]

    def assign(number, arrays):
        strategy.late = random.Random(1)

    with pytest.raises(InvalidArgument, match=r"strategy\.late was assigned during the run"):
        start(Durable(strategy, "locked", servers=client, ignore=["guard"]), evaluate_fn=assign)
    assert [published.version for published in client.describe("locked").published] == [0]


@pytest.mark.parametrize("cause", ["share an object", "function that changed"])
def test_changes_that_a_restart_would_lose_are_rejected(client, cause):
    """The run raises if it modifies an array that two attributes share, or reassigns a function attribute."""
    strategy = flwr.FedAvg()
    strategy.moment, strategy.rule = np.zeros(2), min
    strategy.moments = [strategy.moment]

    def change(number, arrays):
        if cause == "share an object":
            strategy.moment += 1
        else:
            strategy.rule = max

    with pytest.raises(InvalidArgument, match=cause):
        start(Durable(strategy, cause, servers=client), evaluate_fn=change)


def test_unsupported_strategies_and_wrapper_misuse_are_rejected(client):
    """`Durable` rejects a custom start(), a legacy strategy, a class, attribute assignment and being wrapped."""

    class OwnLoop(flwr.FedAvg):
        def start(self, *arguments):
            pass

    for strategy, cause in ((OwnLoop(), "overrides start"), (LegacyFedAvg(), "Message API"), (OwnLoop, "is a class")):
        with pytest.raises(InvalidArgument, match=cause):
            Durable(strategy, "rejected")
    with pytest.raises(InvalidArgument, match=r"durable\.strategy\.fraction_train"):
        Durable(flwr.FedAvg(), "assigned").fraction_train = 0.3
    with pytest.raises(FailedPrecondition, match="outermost"):
        start(flwr.DifferentialPrivacyServerSideFixedClipping(Durable(flwr.FedAvg(), "inner"), 0.1, 1.0, 10))


def test_stored_attribute_overrides_a_new_initial_value_with_a_warning(client, caplog):
    """The run has decayed `rate`. A restart with a different initial rate continues from the stored value."""

    class Decaying(flwr.FedAvg):
        def __init__(self, rate):
            super().__init__()
            self.rate = rate

        def configure_train(self, *arguments):
            self.rate /= 2
            return super().configure_train(*arguments)

    first, resumed = Decaying(1.0), Decaying(0.001)
    for rounds, strategy in enumerate((first, resumed), 1):
        start(Durable(strategy, "decaying", servers=client), rounds=rounds)
    assert resumed.rate == first.rate / 2
    assert "strategy.rate has a new initial value, which is ignored" in caplog.text


def test_an_infinite_constant_can_be_allowed(client):
    """A mask that contains -inf raises by default, and is stored with `NonFinite.ALLOW`."""

    class Constant(flwr.FedAvg):
        def configure_train(self, *_):
            return []

        configure_evaluate = configure_train

    masked = ArrayRecord({**regression.initial(), "mask": Array(np.array([0, -np.inf], np.float32))})
    with pytest.raises(NonFinite, match="ALLOW to Durable"):
        start(Durable(Constant(), "masked", servers=client), arrays=masked)
    start(Durable(Constant(), "masked", servers=client, non_finite=paramserver.NonFinite.ALLOW), arrays=masked)
    assert paramserver.Subscriber(client, "masked").pull()["mask"].tolist() == [0, -np.inf]


def test_a_diverged_round_is_not_stored(client):
    huge = ArrayRecord({**regression.initial(), "w": Array(np.full(8, 3e38, np.float32))})
    with pytest.raises(NonFinite, match=r"'[wb]'"), np.errstate(all="ignore"):
        start(Durable(flwr.FedAvg(), "diverged", servers=client), arrays=huge)
    assert [published.version for published in client.describe("diverged").published] == [0]


def test_a_second_server_app_cannot_write_while_the_first_runs(servers):
    """A second run with the same name raises `RankTaken` and does not affect the first run's weights."""

    def intrude(number, arrays):
        state = random.getstate()
        with pytest.raises(RankTaken, match="is published by"):
            start(Durable(flwr.FedAvg(**SAMPLED), "contested", servers=servers, wait=0))
        random.setstate(state)

    first = start(Durable(flwr.FedAvg(**SAMPLED), "contested", servers=servers), evaluate_fn=intrude)
    assert first[0] == start(flwr.FedAvg(**SAMPLED))[0]
