"""Tables by name, changes of a live model, the way back, and prefetching from a loader."""

import contextlib
import copy
import itertools
import runpy
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow.parquet
import pytest
import torch
import torchrec
from torchdata.stateful_dataloader import StatefulDataLoader

import paramserver
from paramserver import Change, cli
from paramserver.errors import CheckpointError, FailedPrecondition, InvalidArgument, SpecMismatch
from paramserver.lab.cluster import Cluster
from paramserver.torch import (
    DistributedOptimizer,
    EmbeddingBagCollection,
    EmbeddingCollection,
    attach_tables,
    convert_collections,
    prefetch_rows,
    to_plain,
)
from paramserver.worker.adapters.pytorch.optimizer import settings, single_process
from paramserver.worker.checkpoint.load import Loader
from tests.adapters.loop_warnings import loop_warnings

ROOT = Path(__file__).parents[3]
KEYS = torch.arange(9)
NAMES = (f"lives-{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def client(servers):
    with paramserver.connect(servers, timeout=100) as connected:
        yield connected


class Net(torch.nn.Module):
    def __init__(self, *names, size=9, **options):
        super().__init__()
        torch.manual_seed(0)
        self.sparse = EmbeddingBagCollection(
            [{"name": name, "num_embeddings": size, "embedding_dim": 4} for name in names], **options
        )
        self.names, self.mix, self.head = names, torch.nn.Linear(4 * len(names), 3), torch.nn.Linear(3, 1)

    def forward(self, keys):
        features = torchrec.KeyedJaggedTensor(
            list(self.names),
            keys.repeat(len(self.names)),
            lengths=torch.ones(len(keys) * len(self.names), dtype=torch.int32),
        )
        return self.head(self.mix(self.sparse(features).values()))


def opened(client, net, name=None, **options):
    adagrad = torch.optim.Adagrad(net.parameters(), 0.1, weight_decay=0.1)
    return DistributedOptimizer(adagrad, net, name=name or next(NAMES), servers=client, **options)


def step(net, optimizer, keys=KEYS[:6]):
    optimizer.zero_grad()
    net(keys).square().sum().backward()
    optimizer.step()


def rows(optimizer):
    return {
        name.removeprefix("sparse."): own.tolist()
        for name, own in optimizer.model.tables.lookup(dict.fromkeys(optimizer.model.tables, KEYS)).items()
    }


def test_a_table_trains_the_same_alone_and_shared(client):
    """Padding, initial values, a frozen table and an unused table under weight decay give bit-identical rows."""
    found = []
    for alone in ({}, {"max_rows": 9}):
        net = Net("a", "b", "c", "d", padding_idx={"b": 0}, init_scale={"a": 0.5}, **alone)
        net.sparse.embedding_bags["c"].requires_grad_(False)
        with opened(client, net) as optimizer:
            before, pooled = rows(optimizer), net.sparse(dict.fromkeys("abcd", KEYS[:6]))
            sum(pooled[name].sum() for name in "abc").backward()
            optimizer.step()
            found.append(rows(optimizer))
            assert [name for name in before if before[name] != found[-1][name]] == ["a", "b"]
            assert not pooled["b"][0].any()
    assert found[0] == found[1]


@pytest.mark.parametrize("unnamed", [False, True], ids=["named", "as in 0.5.0"])
def test_a_change_keeps_rows_state_and_step(client, tmp_path, unnamed):
    name, old = next(NAMES), Net("user", "item", "shop")
    if unnamed:
        next(old.sparse.children())._shared = ()
    with opened(client, old, name) as optimizer:
        step(old, optimizer)
        before = {own: one.tolist() for own, one in old.sparse(dict.fromkeys(old.names, KEYS)).items()}
        optimizer.model.save(tmp_path / "before.npz")
        with (
            paramserver.connect(list(client.nodes.values())) as other,
            pytest.raises(FailedPrecondition, match="old workers are alive"),
        ):
            other.model(
                name,
                {"w": (1,)},
                initial={"w": np.zeros(1)},
                optimizer=paramserver.adagrad(0.1),
                param_groups=(),
                tables={"t": paramserver.table(1, paramserver.sgd(1), max_rows=1)},
                change=Change(remove=[*old.names, "mix", "head"]),
            )
    opened(client, Net("user", "item", "shop"), name).close()
    net, change = Net("buyer", "item", "city", "age", size=12), Change({"user": "buyer"}, ["shop"], ["mix"])
    for wrong, cause in (
        (None, "pass change="),
        (Change({"user": "item"}, ["shop"]), "which exists"),
        (Change({"user": "buyer"}), "remove="),
        (Change({"user": "buyer"}, ["shop"]), "mix.weight.*fresh"),
    ):
        with pytest.raises((InvalidArgument, SpecMismatch), match=cause):
            opened(client, net, name, change=wrong)
    with opened(client, net, name, change=change) as optimizer:
        assert (optimizer.model.step, rows(optimizer)["buyer"], rows(optimizer)["item"]) == (
            1,
            before["user"],
            before["item"],
        )
        optimizer.model.save(tmp_path / "after.npz")
        step(net, optimizer)
        trained = net(KEYS)
    with np.load(tmp_path / "before.npz") as first, np.load(tmp_path / "after.npz") as second:
        slot = next(one for one in first if one.startswith("optimizer/") and one.endswith("head.weight"))
        assert first[slot].any() and np.array_equal(first[slot], second[slot])  # noqa: PT018
        assert second[f"tables/sparse.buyer/{slot.removesuffix('/head.weight')}"].all()
    client.load(tmp_path / "after.npz", name=(loaded := next(NAMES)))
    for target, steps in ((name, 0), (loaded, 1)):
        with opened(client, again := Net("buyer", "item", "city", "age", size=12), target, change=change) as optimizer:
            for _ in range(optimizer.model.step, optimizer.model.step + steps):
                step(again, optimizer)
            assert torch.equal(again(KEYS), trained)


def test_rows_are_written_deleted_and_saved_by_name(client, servers, tmp_path, capsys):
    with opened(client, net := Net("item", "user")) as optimizer:
        initial, user, name = rows(optimizer), optimizer.model.tables["user"], optimizer.model.name
        step(net, optimizer)
        items = rows(optimizer)["item"]
        user.write([8], np.ones((1, 4)))
        for command in (
            f"table delete {name} user --keys 1,2",
            f"table write {name} user --keys 7 --rows 1,2,3,4",
            f"table read {name} user --keys 7",
            f"table save {name} user {tmp_path}/user.parquet",
            "status",
        ):
            assert cli.main([*command.split(), "--servers", servers]) == 0
        assert {"1,2,3,4", "sparse.user"} <= set(capsys.readouterr().out.split())
        saved = pyarrow.parquet.read_table(tmp_path / "user.parquet").to_pydict()
        assert dict(zip(saved["key"], saved["row"], strict=True)) == {
            key: rows(optimizer)["user"][key] for key in (0, 3, 4, 5, 7, 8)
        }
        assert (rows(optimizer)["user"][1], rows(optimizer)["item"]) == (initial["user"][1], items)
        for keys, values, cause in (
            ([1], np.ones((1, 3)), "shape"),
            ([1], np.full((1, 4), np.nan), "key 1 is not finite"),
            ([9], np.ones((1, 4)), "out of range"),
        ):
            with pytest.raises(InvalidArgument, match=cause):
                user.write(keys, values)
        client.grow(name, {"user": 20})
        step(net, optimizer)
        subscriber = paramserver.Subscriber(client, name, copy_tables=True)
        assert subscriber.pull().tables["user"].lookup(KEYS).tolist() == rows(optimizer)["user"]


@pytest.mark.parametrize("unnamed", [False, True], ids=["named", "as in 0.5.0"])
def test_plain_modules_and_warm_starts_have_the_trained_rows(client, tmp_path, unnamed):
    net, export = Net("user", "item"), tmp_path / "export.safetensors"
    if unnamed:
        next(net.sparse.children())._shared = ()
    with opened(client, net) as optimizer:
        step(net, optimizer)
        optimizer.model.save(export, weights_only=True)
        expected, users = net(KEYS), net.sparse(dict.fromkeys(net.names, KEYS))["user"]
        attach_tables(served := Net("user", "item", **{} if unnamed else {"max_rows": 9}), optimizer.model.tables)
        served.load_state_dict(net.state_dict())
        for plain in (to_plain(served), to_plain(Net("user", "item"), export)):
            assert type(plain.sparse) is torchrec.EmbeddingBagCollection
            assert torch.equal(plain(KEYS), expected)
    with pytest.raises(CheckpointError, match=r"has no rows for table 'sparse\.city'"):
        opened(client, Net("user", "item", "city"), initial_rows=export)
    with opened(client, Net("user", "item", "city"), initial_rows={"sparse.user": export}) as optimizer:
        assert rows(optimizer)["user"][:6] == users[:6].tolist()


def test_the_conversion_rejects_tied_tables_and_old_references():
    old = torchrec.EmbeddingCollection([torchrec.EmbeddingConfig(8, 4, "item")])
    net = torch.nn.Sequential(old, torch.nn.Linear(4, 8, bias=False))
    net[1].weight = old.embeddings["item"].weight
    with pytest.raises(InvalidArgument, match=r"'item' is shared.*1\.weight"):
        convert_collections(net)
    assert convert_collections(old).embedding_dim() == 4
    with pytest.raises(FailedPrecondition, match="was converted"):
        old(None)
    assert old.embeddings["item"].weight.is_meta


def test_a_second_conversion_has_the_same_rows(client):
    old = torchrec.EmbeddingCollection([torchrec.EmbeddingConfig(9, 4, "item")])
    expected = old.embeddings["item"].weight.tolist()
    convert_collections(old)
    with opened(client, convert_collections(old)) as optimizer:
        assert rows(optimizer)["item"] == expected


@pytest.mark.parametrize("form", ["bags", "weighted", "rows"])
def test_plain_collections_take_every_input_form(client, form):
    tables = [
        {"name": "user", "num_embeddings": 9, "embedding_dim": 4, "feature_names": ["user", "both"]},
        {"name": "items", "num_embeddings": 9, "embedding_dim": 4, "feature_names": ["both", "history"]},
    ]
    batch = {"user": KEYS[:3].int(), "both": KEYS.reshape(3, 3), "history": (KEYS[2:6], torch.tensor([3, 0, 1]))}
    if form == "weighted":
        batch = dict.fromkeys(batch, (*batch["history"], torch.arange(4.0)))
    net = EmbeddingCollection(tables) if form == "rows" else EmbeddingBagCollection(tables, form == "weighted")
    with opened(client, net):
        found, expected = copy.deepcopy(to_plain(net))({**batch, "unused": KEYS}), net(batch)
    assert list(found) == list(expected)
    torch.testing.assert_close(found, expected)


def test_a_model_of_0_5_0_gets_its_table_names_through_a_change(client):
    name, old = next(NAMES), Net("user", "item")
    next(old.sparse.children())._shared = ()
    with opened(client, old, name) as optimizer:
        step(old, optimizer)
        expected = old(KEYS)
    with opened(client, net := Net("user", "item"), name, change=Change()) as optimizer:
        assert set(optimizer.model.tables) == {"sparse.user", "sparse.item"}
        assert torch.equal(net(KEYS), expected)


def test_a_change_keeps_frozen_tables_and_gives_one_table_expiry(client):
    with opened(client, net := Net("user", "item"), name := next(NAMES)) as optimizer:
        step(net, optimizer)
        before = rows(optimizer)
    net = Net("user", "item", "city", expire_after_steps={"city": 5})
    for one in ("user", "item"):
        net.sparse.embedding_bags[one].requires_grad_(False)
    adagrad = torch.optim.Adagrad([one for one in net.parameters() if one.requires_grad], 0.1, weight_decay=0.1)
    with DistributedOptimizer(adagrad, net, name=name, servers=client, change=Change(fresh=["mix"])) as optimizer:
        assert optimizer.model.step == 1
        step(net, optimizer)
        assert before.items() < (before := rows(optimizer)).items()
    net = Net("user", "item", "city", expire_after_steps={"user": 5})
    with opened(client, net, name, change=Change(fresh=["mix"])) as optimizer:
        assert (rows(optimizer), optimizer.model.tables["user"].spec.expire_after_steps) == (before, 5)


@pytest.mark.parametrize(
    ("kind", "place"), [("Adam", "servers"), ("Adam", "workers"), ("Adagrad", "workers"), ("NAdam", "workers")]
)
@pytest.mark.rotating(2)
def test_a_fresh_dense_layer_trains_as_with_a_new_pytorch_optimizer(client, monkeypatch, kind, place):
    """The second start has the change, and the third repeats nothing."""

    def layers():
        torch.manual_seed(0)
        return torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.Linear(3, 1))

    def train(net, optimizer):
        for _ in range(3):
            optimizer.zero_grad()
            net(torch.ones(2)).square().sum().backward()
            optimizer.step()

    monkeypatch.setenv("PARAMSERVER_RESUME", "1")
    make, name, expected = partial(getattr(torch.optim, kind), lr=0.1), next(NAMES), layers()
    train(expected, plain := make(expected.parameters()))
    expected[1].load_state_dict(layers()[1].state_dict())
    new = make(expected[1].parameters())
    plain.state.update({one: new.state[one] for one in expected[1].parameters()})
    train(expected, plain)
    train(expected, plain)
    for change in (None, Change(fresh=["1"]), Change(fresh=["1"])):
        options = {"name": name, "servers": client, "change": change, "update_on": place, "exact_resume": False}
        with DistributedOptimizer(make((net := layers()).parameters()), net, **options) as optimizer:
            train(net, optimizer)
    torch.testing.assert_close(net.state_dict(), expected.state_dict())


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        return (index + torch.randint(3, ())) % 9


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.rotating(1)
def test_a_prefetching_tracked_loader_resumes_exactly(client, workers):
    def run(name, stop=None):
        net, loader = Net("user", "item"), StatefulDataLoader(Noisy(), 2, shuffle=True, num_workers=workers)
        with opened(client, net, name) as optimizer:
            optimizer.track(loader=loader)
            prefetch_rows(loader, net, lambda keys: dict.fromkeys(net.names, keys))
            for _ in optimizer.epochs(2):
                for keys in loader:
                    step(net, optimizer, (keys + torch.randint(2, ())) % 9)
                    if optimizer.model.step == stop:
                        return None
            return rows(optimizer)

    run(name := next(NAMES), 2)
    run(name, 4)
    assert run(name) == run(next(NAMES))


@pytest.mark.rotating(2, among="stored runs")
@pytest.mark.timeout(600)
def test_three_days_with_kills_equal_three_days_without(tmp_path, monkeypatch, capsys, caplog):
    """Three workers run each day twice. Leaders are killed during the changes, and a worker crashes on each day."""
    live = runpy.run_path(str(ROOT / "examples" / "embedding_tables" / "three_days.py"))["live"]
    example, building, crashes, killed = live.__globals__, threading.Lock(), set(), []
    clicks, batch, own = example["Clicks"], example["batch"], threading.local()

    def build(features):
        with building:  # The workers are threads, which share the random generator.
            return clicks(features)

    def crashing_batch(step, rank):
        if (step, rank) in crashes:
            crashes.remove((step, rank))
            raise InterruptedError
        return batch(step, rank)

    def work(day, name, rank):
        own.rank = rank
        while True:
            with contextlib.suppress(InterruptedError):
                return live(day, name, str(tmp_path / "export.safetensors"))

    def load_after_a_kill(*given):
        killed.append(cluster.leader_of(len(killed)))
        cluster.kill(killed[-1])
        return send(*given)

    example |= {"Clicks": build, "batch": crashing_batch, "STEPS_PER_DAY": 4}
    monkeypatch.setattr(single_process, "rank_from_environment", lambda *_: (own.rank, 3))
    monkeypatch.setattr(settings.OptimizerSettings, "TIMEOUT_S", 100)  # A failed worker must not block the others.
    monkeypatch.setenv("PARAMSERVER_RESUME", "1")
    outputs, send = [], Loader._send_and_open
    with Cluster() as cluster, ThreadPoolExecutor(3) as pool:
        monkeypatch.setenv("PARAMSERVER_SERVERS", cluster.endpoints)
        for name in ("calm", "killed"):
            for day in (1, 1, 2, 2, 3, 3):
                list(pool.map(partial(work, day, name), range(3)))
                if killed and not cluster.servers[killed[-1]].running:
                    cluster.start_server(killed[-1])
            outputs.append(capsys.readouterr().out.splitlines())
            assert not crashes
            crashes |= {(2, 1), (4, 0), (9, 2)}
            monkeypatch.setattr(Loader, "_send_and_open", load_after_a_kill)
        with paramserver.connect(cluster.endpoints) as client:
            history = client.describe("killed").spec.history
    assert (outputs[0], len(killed), len(set(outputs[0]))) == (outputs[1], 2, 4)
    assert "predicts the same: True" in outputs[0][-1]
    assert not loop_warnings(caplog.text)
    assert [(one.step, one.reset) for one in history] == [(4, ("mix.bias", "mix.weight")), (8, ())]
