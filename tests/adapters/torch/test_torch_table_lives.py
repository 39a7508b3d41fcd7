"""Tables by name, changes of a live model, the way back, and prefetching from a loader."""

import itertools
import runpy
from pathlib import Path

import numpy as np
import pyarrow.parquet
import pytest
import torch
import torchrec
from torchdata.stateful_dataloader import StatefulDataLoader

import paramserver
from paramserver import Change, cli
from paramserver.errors import FailedPrecondition, InvalidArgument, SpecMismatch
from paramserver.lab.cluster import Cluster
from paramserver.torch import (
    DistributedOptimizer,
    EmbeddingBagCollection,
    attach_tables,
    convert_collections,
    prefetch_rows,
    to_plain,
)
from paramserver.worker.checkpoint.load import Loader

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
    client.load(tmp_path / "after.npz", name=(copy := next(NAMES)))
    for target, steps in ((name, 0), (copy, 1)):
        with opened(client, again := Net("buyer", "item", "city", "age", size=12), target, change=change) as optimizer:
            for _ in range(steps):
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
    with opened(client, Net("user", "item", "city"), initial_rows=export) as optimizer:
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


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        return (index + torch.randint(3, ())) % 9


@pytest.mark.parametrize("workers", [0, 1])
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


@pytest.mark.timeout(400)
def test_three_days_with_kills_equal_three_days_without(tmp_path, monkeypatch, capsys):
    """A leader is killed during the change and during the deletion."""
    live = runpy.run_path(str(ROOT / "examples" / "embedding_tables" / "three_days.py"))["live"]
    with Cluster() as cluster:
        monkeypatch.setenv("PARAMSERVER_SERVERS", cluster.endpoints)
        killed = []

        def with_kill(real, group):
            def call(*given, **named):
                if killed:
                    cluster.start_server(killed[-1])
                killed.append(cluster.leader_of(group))
                cluster.kill(killed[-1])
                return real(*given, **named)

            return call

        outputs = []
        for name in ("calm", "killed"):
            for day in (1, 2, 3):
                live(day, name, str(tmp_path / "export.safetensors"))
            outputs.append(capsys.readouterr().out)
            monkeypatch.setattr(Loader, "_send_and_open", with_kill(Loader._send_and_open, 0))
            monkeypatch.setattr(paramserver.Table, "delete", with_kill(paramserver.Table.delete, 1))
    assert (outputs[0], len(killed)) == (outputs[1], 2)
    assert "predicts the same: True" in outputs[0]
