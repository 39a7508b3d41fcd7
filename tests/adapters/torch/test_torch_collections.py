"""The embedding collections on real servers, compared with TorchRec's (T6 shared-tables, T7 announced-rows)."""

import copy
import itertools
import sys

import pytest
import torch
import torchrec
from torchdata.stateful_dataloader import StatefulDataLoader
from torchrec import EmbeddingBagConfig, KeyedJaggedTensor, PoolingType

import paramserver
from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.torch import (
    DistributedOptimizer,
    EmbeddingBagCollection,
    EmbeddingCollection,
    attach_tables,
    convert_collections,
)
from paramserver.worker.api.model.tables import Tables
from tests.adapters.devices import DEVICE

NAMES = (f"collections-{number}" for number in itertools.count())
FEATURES = ["d", "unknown", "a", "c", "b"]
PLAIN = [{"name": name, "num_embeddings": 9, "embedding_dim": 4} for name in "ab"]
KEYS = torch.tensor([1, 2, 1])


@pytest.fixture(scope="module")
def client(servers):
    with paramserver.connect(servers, timeout=100) as connected:
        yield connected


def adagrad(net):
    return torch.optim.Adagrad(net.parameters(), lr=0.1, initial_accumulator_value=0.1)


def distributed(client, net, name=None, **options):
    return DistributedOptimizer(adagrad(net), net, name=name or next(NAMES), servers=client, **options)


def batch(seed, lengths=(0, 4)):
    random = torch.Generator().manual_seed(seed)
    lengths = torch.randint(*lengths, (6 * len(FEATURES),), generator=random)
    keys = torch.randint(9, (int(lengths.sum()),), generator=random)
    return KeyedJaggedTensor(FEATURES, keys, torch.rand(len(keys), generator=random), lengths)


def flat(output):
    parts = [jagged.values() for jagged in output.values()] if isinstance(output, dict) else [output.values()]
    return torch.cat([part.flatten() for part in parts]).cpu()


def step(net, optimizer, features):
    optimizer.zero_grad()
    values = flat(output := net(features))
    (values - torch.linspace(-1, 1, len(values))).square().sum().backward()
    optimizer.step()
    return output


@pytest.mark.cuda
@pytest.mark.parametrize(("weighted", "width", "any_key"), [(False, 8, False), (True, 4, False), (False, 4, ["z"])])
def test_bags_train_like_torchrec(client, weighted, width, any_key):
    """A converted EmbeddingBagCollection matches TorchRec's keys and values for five steps, including empty bags."""
    tables = [
        EmbeddingBagConfig(9, 4, "z", feature_names=["a", "b"]),
        EmbeddingBagConfig(20, width, "c"),
        EmbeddingBagConfig(12, 4, "x", feature_names=["d", "a"], pooling=PoolingType["SUM" if weighted else "MEAN"]),
    ]
    theirs = torchrec.EmbeddingBagCollection(tables, weighted)
    source, options = copy.deepcopy(theirs), {}
    for name in any_key or ():
        rows = source.embedding_bags[name].weight.detach()
        options = {"initial_rows": {name: (torch.arange(len(rows)), rows)}}
        source.embedding_bags[name].to("meta")
    ours, stock = convert_collections(source, any_key=any_key).to(DEVICE), adagrad(theirs)
    with distributed(client, ours, **options) as optimizer:
        assert len(optimizer.model.spec.tables) == (1 if weighted else 2)
        for seed, lengths in enumerate([(0, 4), (1, 2), (0, 1), (0, 4), (1, 2)]):
            actual, expected = step(ours, optimizer, batch(seed, lengths)), step(theirs, stock, batch(seed, lengths))
            assert (actual.keys(), actual.length_per_key()) == (expected.keys(), expected.length_per_key())
            torch.testing.assert_close(actual.values().cpu(), expected.values())


def test_sequences_train_like_torchrec(client):
    """A converted EmbeddingCollection matches TorchRec's values, lengths and indices for three steps."""
    tables = [torchrec.EmbeddingConfig(9, 4, name, feature_names=list(name)) for name in ("ca", "ab")]
    theirs = torchrec.EmbeddingCollection(tables, need_indices=True)
    ours, stock = convert_collections(copy.deepcopy(theirs)), adagrad(theirs)
    with distributed(client, ours) as optimizer:
        for seed, lengths in enumerate([(0, 4), (0, 1), (0, 4)]):
            outputs = step(ours, optimizer, batch(seed, lengths)), step(theirs, stock, batch(seed, lengths))
            torch.testing.assert_close(
                *(
                    {name: (jagged.values(), jagged.lengths(), jagged.weights()) for name, jagged in own.items()}
                    for own in outputs
                )
            )


def test_plain_tensors_and_any_key_need_no_torchrec(client, monkeypatch):
    """Without TorchRec, the collections train and pool dicts of tensors with extreme 64-bit keys."""
    monkeypatch.setitem(sys.modules, "torchrec", None)
    net, keys = (
        EmbeddingCollection(PLAIN, any_key=True, init_scale=0),
        torch.tensor([[0, 2**32], [-(2**63), 2**63 - 1]]),
    )
    with DistributedOptimizer(paramserver.sgd(1.0), net, name=next(NAMES), servers=client) as optimizer:
        rows = net({"a": keys, "b": keys})
        (torch.cat([rows["a"], rows["b"]])[..., 0].flatten() @ -torch.arange(8.0)).backward()
        optimizer.step()
        attach_tables(bags := EmbeddingBagCollection(PLAIN, any_key=True), optimizer.model.tables)
        pooled = bags({"a": keys, "b": (keys.flatten(), torch.tensor([0, 4]))})
        assert {name: rows[:, 0].tolist() for name, rows in pooled.items()} == {"a": [1, 5], "b": [0, 22]}


def test_stored_rows_are_matched_by_table_name(client):
    """Reordering or enlarging the tables keeps their rows. Renaming a table raises."""
    name, features = next(NAMES), {"a": KEYS, "b": KEYS}
    with distributed(client, net := EmbeddingBagCollection(PLAIN), name) as optimizer:
        step(net, optimizer, batch(0))
        trained, stored = net(features), optimizer.model.tables[optimizer.model.spec.tables[0].name]
        assert torch.equal(stored.lookup(KEYS + 2**32), trained["b"])
    with distributed(client, net := EmbeddingBagCollection([PLAIN[1], PLAIN[0] | {"num_embeddings": 99}]), name):
        torch.testing.assert_close(net(features), trained, rtol=0, atol=0)
    with pytest.raises(paramserver.errors.ParameterServerError, match=r"'a', 'b'.*'b', 'c'"):
        distributed(client, EmbeddingBagCollection([PLAIN[1], PLAIN[0] | {"name": "c"}]), name)


@pytest.mark.parametrize(
    ("features", "cause"),
    [
        ({"a": KEYS, "B": KEYS}, "no feature 'b'.*'B'"),
        ({"a": KEYS, "b": KEYS[:2]}, "'b' has 2 samples"),
        ({"a": KEYS, "b": (KEYS, KEYS)}, "'b' has 3 keys, but its lengths add up to 4"),
        ({"a": KEYS, "b": (KEYS, torch.tensor([4, -1, 0]))}, "negative length -1"),
        ({"a": KEYS, "b": (KEYS, KEYS * 0 + 1, torch.ones(2))}, "one weight per key"),
        ({"a": KEYS, "b": KEYS.float()}, "keys of feature 'b'.*float32"),
        ({"a": KEYS, "b": KEYS + 8}, "key 9 of feature 'b' is out of range"),
        ({"a": -KEYS, "b": KEYS}, "key -1 of feature 'a' is out of range"),
        (KeyedJaggedTensor(["a", "b"], KEYS, lengths=torch.tensor([1, 1])), "lengths add up to 2"),
        (KeyedJaggedTensor(["a", "b"], KEYS, lengths=KEYS * 0 + 1), "3 lengths for 2 features"),
        (KeyedJaggedTensor(["a", "b"], KEYS, lengths=KEYS, stride_per_key_per_rank=[[1], [2]]), "size per feature"),
        (KEYS, "received Tensor"),
    ],
)
def test_a_malformed_batch_is_rejected(features, cause):
    with pytest.raises(IndexError if "range" in cause else InvalidArgument, match=cause):
        EmbeddingBagCollection(PLAIN)(features)


@pytest.mark.parametrize(
    ("tables", "options", "cause"),
    [
        (PLAIN * 2, {}, "its own name"),
        (PLAIN, {"any_key": ["c"]}, "no table 'c'"),
        ([PLAIN[0] | {"dim": 3}], {}, "unexpected keyword argument 'dim'"),
        ([PLAIN[0] | {"num_embeddings": None}], {}, "any_key"),
        ([PLAIN[0] | {"pooling": "mean"}], {"is_weighted": True}, "mean pooling"),
        ([EmbeddingBagConfig(9, 4, "a", weight_init_max=1.0)], {}, "init_scale"),
    ],
)
def test_an_unsupported_configuration_is_rejected(tables, options, cause):
    with pytest.raises(InvalidArgument, match=cause):
        EmbeddingBagCollection(tables, **options)


def test_prefetched_rows_are_bit_identical_and_need_no_lookup(client, monkeypatch):
    """Prefetching the next batch avoids its lookup. A wrong or stale prefetch falls back to one lookup."""
    lookups, real = [], Tables.lookup
    monkeypatch.setattr(Tables, "lookup", lambda *given, **named: lookups.append(1) or real(*given, **named))
    monkeypatch.setattr("paramserver.worker.tables.prepared_lookups.SILENCE_S", 60)
    monkeypatch.setattr("paramserver.worker.tables.connection_pool.REOPEN_S", 0)
    monkeypatch.setattr("paramserver.worker.tables.prepared_lookups.REOPEN_S", 0)
    ahead, plain = (EmbeddingBagCollection(PLAIN, buckets=4) for _ in range(2))
    with distributed(client, ahead) as ahead_optimizer, distributed(client, plain) as plain_optimizer:

        def lookups_in_step(seed, announced=None):
            expected = flat(step(plain, plain_optimizer, batch(seed)))
            if announced is not None:
                ahead.prefetch(batch(announced))
            lookups.clear()
            assert torch.equal(flat(step(ahead, ahead_optimizer, batch(seed))), expected)
            count = len(lookups)
            with torch.no_grad():  # An evaluation between two steps keeps the announced rows.
                assert torch.equal(flat(ahead(batch(999))), flat(plain(batch(999))))
            return count

        assert any(lookups_in_step(seed, seed + 1) == 0 for seed in range(200))  # The lanes open in the background.
        assert lookups_in_step(500, 501) == 1  # Other keys were announced.
        lookups_in_step(501)
        assert lookups_in_step(501) == 1  # These keys were announced for an earlier step.


def test_reading_ahead_of_a_tracked_loader_is_rejected(client):
    with distributed(client, net := EmbeddingBagCollection(PLAIN)) as optimizer:
        optimizer.track(loader=(loader := StatefulDataLoader(range(9))))
        now, following = next(itertools.pairwise(loader))
        net.prefetch(batch(int(following)))
        with pytest.raises(FailedPrecondition, match="restart would skip a batch"):
            step(net, optimizer, batch(int(now)))


def test_loading_torchrec_rows_after_the_conversion_raises():
    table = EmbeddingBagConfig(name="user", num_embeddings=5, embedding_dim=4, feature_names=["user"])
    net = torch.nn.Sequential(torchrec.EmbeddingBagCollection([table]))
    saved = net.state_dict()
    with pytest.raises(RuntimeError, match="before convert_collections"):
        convert_collections(net).load_state_dict(saved, strict=False)
