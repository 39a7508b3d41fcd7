"""The models in `data-COMMIT.tar.xz`. The stored release ran `write` and `read`, and the tests repeat `read`.

Add a function to `WRITERS` for each feature that changes the log or the snapshots. The stored values depend on `push`,
`contribute` and the ranks of existing models, so those must not change.
"""

import contextlib
import json
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np

import paramserver

KEYS = np.arange(40) * 7919
RANKS = {"dense": (0, 1), "tables": (0, 1), "asp": (0, 1, 2, 3), "ssp": (0, 1), "many-ranks": (0, 69), "rounds": ()}
"""The ranks that push to each model. The default is rank 0."""
ASYNCHRONOUS = ("asp", "ssp", "many-ranks")
PUBLISHED = "policy"


def values(shape, seed):
    """Return numbers that are exact on every machine."""
    return ((np.arange(np.prod(shape, dtype=int)) * 7 + seed * 3) % 11 - 5).reshape(shape).astype(np.float32) / 8


SMALL = {"w": values((4, 5), 1), "b": values((3,), 2)}
THREE_BLOCKS = SMALL | {"w": values((42, 50), 1)}


def gradients(model, seed):
    return {one.name: values(one.shape, seed) for one in model.spec.tensors if one.name != "buffer"}


def push(model, **options):
    """Start the rank's next push. It has six keys, of which the rank's previous push had three."""
    seed, keys = model.step + 5 * model.rank, KEYS[(3 * model.step + model.rank + np.arange(6)) % len(KEYS)]
    if model.tables:
        rows = {name: (keys, values(model.tables[name].lookup(keys).shape, seed)) for name in model.tables}
        options.setdefault("rows", rows)
    if model.position is not None:
        options["position"] = {"offset": model.position["offset"] + 6}
    return model.push(gradients(model, seed) or None, **options)


@contextlib.contextmanager
def opened(client, name):
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(client.model(name, rank=rank)) for rank in RANKS.get(name, (0,))]


def step_with(ranks, **options):
    """The pushes to an asynchronous model keep their order, so that the result is repeatable."""
    for together in [[one] for one in ranks] if ranks[0].name in ASYNCHRONOUS else [ranks]:
        for pushed in [push(model, **options) for model in together]:
            pushed.result()


def step(client, name, count=1, **options):
    with opened(client, name) as ranks:
        for _ in range(count):
            step_with(ranks, **options)


def contribute(model):
    model.join()
    model.contribute(gradients(model, model.round), weight=3).result()
    model.leave()


def create(client, name, optimizer, tensors=SMALL, **options):
    client.model(name, tensors, optimizer=optimizer, initial=tensors, block_bytes=4096, **options).close()


def table(optimizer, **options):
    return paramserver.table(3, optimizer, **{"max_rows": 200, "buckets": 4, **options})


def dense(client):
    """Adam with a partial push, a past and a future change of the learning rate, and a copy that was loaded."""
    create(client, "dense", paramserver.adam(0.1), THREE_BLOCKS, ranks=2)
    with client.model("dense") as model:
        model.set_learning_rate(0.05, from_step=2)
        model.set_learning_rate(0.02, from_step=4)
    step(client, "dense", 3)
    with opened(client, "dense") as ranks:
        for pushed in [model.push({"b": values((3,), 4)}, partial=True) for model in ranks]:
            pushed.result()
    create(client, "loaded", paramserver.momentum(0.1, 0.5), log_codec="bf16")
    step(client, "loaded", 2)
    with tempfile.TemporaryDirectory() as directory:
        with client.model("loaded") as model:
            model.save(f"{directory}/saved.npz")
        client.delete("loaded")
        client.load(f"{directory}/saved.npz")
    step(client, "loaded")


def modes(client):
    """An elastic model, a model that trains in rounds, and published weights."""
    create(client, "elastic", paramserver.adamw(0.1, weight_decay=0.1), ranks=4, mode=paramserver.bsp(elastic=True))
    step(client, "elastic", 2)
    create(client, "rounds", paramserver.momentum(0.5, 0.5), mode=paramserver.rounds(grace=0.01))
    with client.model("rounds") as model:
        for _ in range(2):
            contribute(model)
    with paramserver.Publisher(client, PUBLISHED) as publisher:
        for version in (3, 4):
            publisher.publish(THREE_BLOCKS | {"b": values((3,), version)}, version=version)


def groups(client):
    """Parameter groups, a buffer, clipping, a gathered value, a lock and a barrier."""
    options = {"param_groups": [{"params": ["b"], "weight_decay": 0.0}], "buffers": ["buffer"], "max_grad_norm": 1.0}
    create(
        client,
        "groups",
        paramserver.adamw(0.1, weight_decay=0.1),
        THREE_BLOCKS | {"buffer": values((2,), 3)},
        **options,
    )
    step(client, "groups", 3, buffers={"buffer": values((2,), 4)})
    with opened(client, "groups") as (model,):
        model.gather(7, step=model.step)
    with client.lock("lock"):
        client.barrier("barrier", parties=1, step=0)


def tables(client):
    """Each optimizer for rows, and a table that has dropped keys because it is full."""
    kinds = (paramserver.sgd, paramserver.adagrad, paramserver.rowwise_adagrad, paramserver.adam)
    specs = {f"table{at}": table(kind(0.1)) for at, kind in enumerate(kinds)}
    create(client, "tables", paramserver.adam(0.1), ranks=2, tables=specs)
    step(client, "tables", 3)
    client.model("full", tables={"ids": table(paramserver.sgd(0.1), max_rows=50, buckets=1)}).close()
    for keys in (KEYS, -np.arange(1, 100)):
        step(client, "full", rows={"ids": (keys, values((len(keys), 3), 1))})


def table_rules(client):
    """FTRL with a changing rate, keys that wait for admission, and expiry with a step that has no rows."""
    specs = {"ids": table(paramserver.ftrl(0.5), admit_after=2, expire_after_steps=4)}
    create(client, "rules", paramserver.sgd(0.1), tables=specs)
    step(client, "rules", 4)
    step(client, "rules", table_rates={"ids": 0.25})
    step(client, "rules", rows={}, partial=True)
    step(client, "rules", 2)


def asynchronous(client):
    """ASP with tables and pushes that arrive together, and SSP with one rank ahead."""
    specs = {"first": table(paramserver.adagrad(0.1)), "second": table(paramserver.sgd(0.1))}
    create(client, "asp", paramserver.sgd(0.1), THREE_BLOCKS, ranks=4, mode=paramserver.asp(), tables=specs)
    with opened(client, "asp") as ranks:
        for active in (ranks, ranks, ranks, ranks[1:]):
            rows = dict.fromkeys(specs, (KEYS[:9], values((9, 3), 1)))
            for pushed in [model.push(gradients(model, model.rank), rows=rows) for model in active]:
                pushed.result()
    create(client, "ssp", paramserver.adam(0.1), ranks=2, mode=paramserver.ssp(3))
    step(client, "ssp", 2)
    with opened(client, "ssp") as (_, ahead):
        push(ahead).result()


def growth(client):
    """More than 64 ranks, and a table whose limit was raised."""
    create(client, "many-ranks", paramserver.sgd(0.1), ranks=70, mode=paramserver.asp())
    step(client, "many-ranks", 2)
    client.grow("tables", {"table1": 400})
    step(client, "tables")


def changes(client):
    """Written and deleted rows, and then a change that adds a layer and a table."""
    specs = {"ids": table(paramserver.adagrad(0.1))}
    create(client, "changed", paramserver.adam(0.1), tables=specs)
    step(client, "changed", 2)
    with client.model("changed") as model:
        model.tables["ids"].write(KEYS[-2:], values((2, 3), 1))
        model.tables["ids"].delete(KEYS[:2])
    specs["added"] = table(paramserver.adam(0.1))
    larger = SMALL | {"head": values((4,), 3)}
    create(client, "changed", paramserver.adam(0.1), larger, tables=specs, change=paramserver.Change(fresh=["head"]))
    step(client, "changed")
    with client.model("changed") as model:
        model.tables["ids"].delete(KEYS[2:3])


def positions(client):
    for name in ("asp", "groups"):
        step(client, name, position={"offset": 100})
        step(client, name)


WRITERS = [dense, modes, groups, tables, table_rules, asynchronous, growth, changes, positions]


def write(servers):
    with paramserver.connect(servers, timeout=100) as client:
        for writer in WRITERS:
            writer(client)


def saved(model):
    """Return the contents of the model's checkpoint, which include the optimizer state."""
    with tempfile.TemporaryDirectory() as directory:
        model.save(path := Path(directory, "saved.npz"))
        with np.load(path) as arrays:
            text = json.loads(arrays["/paramserver"].tobytes())
            contents = {name: arrays[name].tolist() for name in arrays.files if name != "/paramserver"}
    return contents | {key: value for key, value in text.items() if key not in ("origin", "version", "digests")}


def state(reader, ranks):
    weights = reader.pull(consistency=paramserver.LINEARIZABLE) if reader.spec.tensors else {}
    return {
        "steps": [model.step for model in ranks],
        "positions": [model.position for model in ranks],
        "weights": {name: one.tolist() for name, one in weights.items()},
        "rows": {
            name: reader.tables[name].lookup(KEYS, consistency=paramserver.LINEARIZABLE).tolist()
            for name in reader.tables
        },
        "checkpoint": saved(reader),
    }


def read_model(client, name):
    if name == PUBLISHED:
        weights = paramserver.Subscriber(client, name).pull()
        return {"version": weights.version, "weights": {tensor: one.tolist() for tensor, one in weights.items()}}
    with client.model(name) as reader, opened(client, name) as ranks:
        stored = state(reader, ranks)
        if ranks:
            step_with(ranks)
        else:
            contribute(reader)
        return {"stored": stored, "after a step": state(reader, ranks)}


def read(servers):
    """Return the state of each model, before and after one more step."""
    with ThreadPoolExecutor(4) as threads, paramserver.connect(servers, timeout=100) as client:
        # Names with "@" hold the versions of published weights.
        names = [model.name for model in client.models() if "@" not in model.name]
        return dict(zip(names, threads.map(lambda name: read_model(client, name), names), strict=True))
