"""A scenario for each public argument and result that can hold an array. `api_record.py` defines their names.

A scenario takes a `Script`, and returns values that must not depend on where the arrays are.
"""

import asyncio
import contextlib
import inspect
import itertools
from collections import UserDict
from typing import NamedTuple
from unittest import mock

import numpy as np

import paramserver
from paramserver import aio
from paramserver.errors import NotFound
from paramserver.worker.push.scalars import Scalars

SHAPES = {"w": (3, 4), "b": (5,), "scale": ()}
SGD = paramserver.sgd(0.3)
DIM = 4
TABLES = {"ids": paramserver.table(DIM, SGD, max_rows=100, seed=1)}
KEYS = [[3, 9], [-4, 70]]
_numbers = itertools.count()


class Door(NamedTuple):
    run: object
    places: list
    has_aio: bool


DOORS = {}


def door(places, *, has_aio=True):
    def register(function):
        DOORS[function.__name__] = Door(function, places.split(), has_aio)
        return function

    return register


def values(shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape).astype(np.float32)


class Script:
    """A client of either API, and the place of its arrays."""

    def __init__(self, client, arrays, copies=1):
        """The model has `copies` tensors in place of each of SHAPES."""
        self.client, self.arrays = client, arrays
        self._suffixes = ["", *(f".{number}" for number in range(1, copies))]
        self.api = aio if isinstance(client, aio.Client) else paramserver
        self.name = f"door{next(_numbers)}"
        self.opened = []
        self.link = None  # Dropping a link frees page-locked memory, and CUDA then waits for the whole device.

    def done(self, result):
        """Wait for the result of a call, on this thread."""
        if inspect.isawaitable(result):
            # `asyncio.run` would format the result, which copies it from the GPU on the null stream.
            with contextlib.closing(asyncio.new_event_loop()) as loop:
                return loop.run_until_complete(result)
        return result.result() if isinstance(result, paramserver.Future) else result

    def shapes(self, names=SHAPES):
        """Return the shapes of these tensors and of their copies."""
        return {name + suffix: SHAPES[name] for suffix in self._suffixes for name in names}

    def on_host(self, names=SHAPES, seed=0):
        return {name: values(shape, seed) for name, shape in self.shapes(names).items()}

    def open(self, tensors=SHAPES, buffers=(), **options):
        options = {"optimizer": SGD, "rank": 0, "initial": self.on_host(seed=9), **options}
        options |= {"buffers": list(self.shapes(buffers))} if buffers else {}
        tensors = self.shapes() if tensors is SHAPES else tensors
        self.opened.append(self.done(self.client.model(self.name, tensors, **options)))
        return self.opened[-1]

    def table(self):
        model = self.open(tables=TABLES, initial_rows={"ids": (KEYS, values((2, 2, DIM), 8))})
        return model, model.tables["ids"]

    def tensors(self, names=SHAPES, seed=0):
        return {name: self.arrays.floats(array) for name, array in self.on_host(names, seed).items()}

    def pair(self):
        return self.arrays.keys(KEYS), self.arrays.floats(values((2, 2, DIM)))

    def out(self, names=SHAPES):
        """Return arrays to fill, and a function that returns their values afterwards and before."""
        pairs = {name: self.arrays.out(shape) for name, shape in self.shapes(names).items()}
        out = {name: array for name, (array, _) in pairs.items()}
        return out, lambda: [[self.arrays.read(array) for array in pair] for pair in pairs.values()]

    def read(self, arrays):
        return {name: self.arrays.read(array) for name, array in arrays.items()}

    def stored(self, model):
        rows = [self.done(table.lookup(KEYS)) for table in model.tables.values()]
        return self.done(model.pull()), rows

    def close(self):
        for one in self.opened:
            self.done(one.close())
        with contextlib.suppress(NotFound):
            self.done(self.client.delete(self.name, force=True))


# --- creating and changing a model


@door("Client.model(tensors) Spec(tensors)")
def shapes(s):
    assert paramserver.Spec(s.tensors(), SGD).tensors == paramserver.Spec(s.shapes(), SGD).tensors
    return s.stored(s.open(s.tensors()))


@door("Client.model(initial)")
def initial(s):
    return s.stored(s.open(None, initial=s.tensors()))


@door("Client.model(initial)")
def initial_from_a_function(s):
    """The function queues work of its own, on the GPU that the caller has selected."""
    earlier = s.tensors()
    with s.arrays.selected():
        return s.stored(s.open(initial=lambda: {name: one.copy() for name, one in earlier.items()}))


@door("Client.model(initial)")
def initial_from_a_lazy_mapping(s):
    return s.stored(s.open(initial=UserDict(s.tensors())))


@door("Client.model(initial_rows)")
def initial_rows(s):
    return s.stored(s.open(tables=TABLES, initial_rows={"ids": s.pair()}))


@door("Client.model(initial_rows)")
def initial_rows_from_a_function(s):
    pair = s.pair()
    return s.stored(s.open(tables=TABLES, initial_rows={"ids": lambda: [pair]}))


@door("Client.model(initial_rows)")
def initial_rows_of_an_existing_model(s):
    """The second client only checks that the model has these rows."""
    s.done(s.table()[0].close())
    return s.stored(s.open(tables=TABLES, initial_rows={"ids": s.pair()}))


@door("Client.model(initial) Client.model(initial_rows)")
def change(s):
    s.done(s.open(s.shapes("w"), initial=s.on_host("w", 9)).close())
    added = {"initial": s.tensors(), "tables": TABLES, "initial_rows": {"ids": s.pair()}}
    return s.stored(s.open(change=paramserver.Change(), **added))


# --- steps


@door("Model.push_pull(gradients) Model.push_pull(out) Model.push_pull")
def push_pull(s):
    model, (out, filled) = s.open(), s.out()
    return s.done(model.push_pull(s.tensors(), out=out)), filled()


@door("Model.push_pull(gradients)")
def partial_gradients(s):
    model = s.open()
    return s.done(model.push_pull(s.tensors(["b"]), partial=True))


@door("Model.push(gradients)")
def push_in_bf16(s):
    model = s.open(codec="bf16")
    s.done(model.push(s.tensors()))
    return s.stored(model)


@door("Model.push(buffers) Model.push(rows) Model.push_pull(buffers) Model.push_pull(rows)")
def buffers_and_rows(s):
    model = s.open(tables=TABLES, buffers=["scale"])
    gradients, results = s.on_host("wb"), []
    for seed, push in enumerate((model.push, model.push_pull)):
        given = {"buffers": s.tensors(["scale"], seed), "rows": {"ids": s.pair()}}
        s.done(push(gradients, **given, table_rates={"ids": s.arrays.floats(0.5)}))
        results.append(s.stored(model))
    return results


@door(
    "Client.model(param_groups) Spec(param_groups) "
    "Model.push(hyperparameters) Model.push_pull(hyperparameters) Model.begin(hyperparameters)"
)
def hyperparameters(s):
    def rate(value):
        return {"lr": s.arrays.floats(value)}

    spec = paramserver.Spec(s.shapes(), SGD, param_groups=[{"params": list(s.shapes()), **rate(0.25)}])
    model = s.open(param_groups=[{"params": list(s.shapes()), **rate(0.25)}])
    assert model.spec.param_groups == spec.named(s.name).param_groups == (paramserver.sgd(0.25),)
    gradients = s.on_host()
    s.done(model.push(gradients, hyperparameters=rate(0.5)))
    s.done(model.push_pull(gradients, hyperparameters=rate(0.75)))
    step = s.done(model.begin(hyperparameters=rate(1.5)))
    step.put("b", gradients["b"])
    return s.done(step.finish(partial=True))


@door("Model.accumulate(gradients)")
def accumulate(s):
    model = s.open()
    for seed in range(2):
        model.accumulate(s.tensors(seed=seed), weight=0.5)
    return s.done(model.push_pull())


@door("Model.buffer Handover.buffer")
def replaced_entries(s):
    model = s.open()
    (buffer := model.buffer()).update(s.tensors(["b", "w"]), **s.on_host(["scale"]))
    first = s.done(model.push_pull(buffer))
    step = s.done(model.begin())
    step.buffer.update(s.tensors(seed=1))
    for name in s.shapes():
        step.put(name)
    return first, s.done(step.finish())


@door("Model.buffer")
def digest_of_replaced_entries(s):
    (buffer := s.open().buffer()).update(s.tensors())
    return buffer.digest()


@door("Model.begin(out) Handover.put(gradient) Handover.finish(buffers) Handover.finish(rows) Handover.finish")
def tensor_by_tensor(s):
    model, (out, filled) = s.open(tables=TABLES, buffers=["scale"]), s.out()
    step = s.done(model.begin(out=out))
    for name, gradient in s.tensors("bw").items():
        step.put(name, gradient)
    return s.done(step.finish(buffers=s.tensors(["scale"]), rows={"ids": s.pair()})), filled(), s.stored(model)


@door("Model.begin(out) Model.wait Model.resume")
def out_is_read_after_the_step_has_begun(s):
    model, (out, filled) = s.open(), s.out()
    step = s.done(model.begin(out=out))
    for name, gradient in s.on_host().items():
        step.put(name, gradient)
    before_finish = s.arrays.copy(out["w"])
    s.done(step.finish())
    before_wait = s.arrays.copy(out["w"])
    return s.done(model.wait()), filled(), s.arrays.read(before_finish), s.arrays.read(before_wait)


@door("Model.pull(out) Model.pull")
def pull(s):
    model, results = s.open(), []
    for names in (None, ["b"]):
        out, filled = s.out(names or SHAPES)
        results += [s.done(model.pull(names and list(out), out=out)), filled()]
    return results


@door("Model.pull_later(out) Model.pull_later", has_aio=False)
def several_pulls_at_once(s):
    model, outs = s.open(), [s.out() for _ in range(3)]
    futures = [model.pull_later(out=out) for out, _ in outs]
    return [future.result() for future in futures], [filled() for _, filled in outs]


@door("Model.gather(value) Model.gather")
def gather(s):
    model = s.open()
    return s.done(model.gather({"keys": s.arrays.keys(KEYS), "counts": [s.arrays.keys(7) for _ in s.shapes()]}, step=0))


@contextlib.contextmanager
def recorded_scalars():
    """Yield the scalars of each finished step. The servers receive them only with the next report."""
    recorded = []
    with mock.patch.object(Scalars, "add", lambda _, step, scalars: recorded.append(scalars["loss"].hex())):
        yield recorded
    assert recorded


@door("Model.push(scalars) Model.push_pull(scalars) Model.begin(scalars)")
def scalars(s):
    model = s.open()
    with recorded_scalars() as recorded:
        for seed, push in enumerate((model.push, model.push_pull)):
            s.done(push(s.on_host(), scalars={"loss": s.arrays.floats(values((), seed))}))
        handover = s.done(model.begin(scalars={"loss": s.arrays.floats(values((1,), 2))}))
        for name, gradient in s.on_host().items():
            handover.put(name, gradient)
        s.done(handover.finish())
    return recorded


@door("Link.push_pull(scalars)", has_aio=False)
def scalars_of_a_link(s):
    with s.arrays.selected():
        link = s.link = paramserver.Link(s.open(), s.arrays.xp.__name__)
    with recorded_scalars() as recorded:
        link.push_pull(s.tensors(), scalars={"loss": s.arrays.floats(values(()))}).result()
    return recorded


@door("Model.track(objects)")
def track(s):
    """A later handle gets the state after a step, both in existing arrays and as a new array."""
    model, state = s.open(), {}
    s.done(model.track(state=state, **(arrays := s.tensors())))
    for _ in model.steps(1):
        s.done(model.push(s.on_host()))
        state["new"] = s.arrays.copy(arrays["w"])
    s.done(model.close())
    (out, filled), state = s.out(), {}
    s.done((model := s.open()).track(state={}, **out))
    s.done(model.close())
    with s.arrays.selected():  # A new array is created on the current GPU.
        s.done(s.open().track(state=state, **s.tensors()))
    return filled(), s.read(state)


@door(
    "Link.put(gradient) Link.push_pull(gradients) Link.push_pull Link.pull Link.load Link.weights Link.landed",
    has_aio=False,
)
def link(s):
    model = s.open(codec="fp16", weights_codec="bf16")
    with s.arrays.selected():
        link = s.link = paramserver.Link(model, s.arrays.xp.__name__)
    results = [s.read(link.weights), s.read(link.pull())]
    for name, gradient in s.tensors().items():
        link.put(name, gradient)
    link.push_pull().result()
    old = s.arrays.copy(link.weights["w"])
    results += [s.read(link.load()), s.arrays.read(old)]
    return results, link.push_pull(s.tensors(seed=1)).result().digest(), s.read(link.load()), link.landed.digest()


# --- rounds


@door("Model.contribute(delta) Model.contribute(buffers) Model.contribute Model.join")
def contribute(s):
    model = s.open(rank=None, mode=paramserver.rounds(), buffers=["scale"])
    joined = s.done(model.join())
    return joined, s.done(model.contribute(s.tensors("wb"), buffers=s.tensors(["scale"]))).weights


@door("replay(initial) replay(contribution) replay")
def replay(s):
    model = s.open(rank=None, mode=paramserver.rounds())
    s.done(model.contribute(s.done(model.join())))
    rounds, spec = s.done(s.client.rounds(s.name)), paramserver.Spec.of(model.spec)
    return paramserver.replay(spec, s.tensors(), rounds, lambda _weights, _member: s.tensors(seed=1))


# --- tables


@door("Table.lookup(keys) Table.lookup Tables.lookup(keys) Tables.lookup")
def lookup(s):
    model, table = s.table()
    one = s.arrays.read(s.done(table.lookup(s.arrays.keys(KEYS))))
    return one, s.read(s.done(model.tables.lookup({"ids": s.arrays.keys([9, 9, 5])})))


@door("Table.lookup_later(keys) Table.lookup_later Tables.lookup_later(keys) Tables.lookup_later", has_aio=False)
def lookup_later(s):
    """Each result is dropped while a copy of it is still queued, so the next result may reuse its memory."""
    model, table = s.table()
    copies = []
    for keys in ([3], [9], [70]):
        rows, future = None, table.lookup_later(s.arrays.keys(keys))
        rows = future.result()
        copies.append(s.arrays.copy(rows))
    several = model.tables.lookup_later({"ids": s.arrays.keys(KEYS)}).result()
    return s.read(several), list(map(s.arrays.read, copies))


@door("Tables.lookup(keys)")
def lookup_by_a_short_name(s):
    model = s.open(tables={"sparse.ids": TABLES["ids"]})
    return s.read(s.done(model.tables.lookup({"ids": s.arrays.keys(KEYS)})))


@door("Table.write(keys) Table.write(rows) Table.delete(keys) Table.contains(keys) Table.contains")
def edit_rows(s):
    model, table = s.table()
    counts = s.done(table.write(*s.pair())), s.done(table.delete(s.arrays.keys([9, 1])))
    return counts, s.done(table.contains(s.arrays.keys(KEYS))), s.stored(model)


@door("Table.scan", has_aio=False)
def scan(s):
    return list(s.open(tables=TABLES, initial_rows={"ids": s.pair()}).tables["ids"].scan())


# --- publishing and serving


@door("Publisher.publish(weights) Subscriber.pull Subscriber.follow")
def publish(s):
    s.opened.append(publisher := s.done(s.api.Publisher(s.client, s.name)))
    published = s.done(publisher.publish(s.tensors(), version=1))
    following = s.api.Subscriber(s.client, s.name).follow()
    followed = s.done(anext(following)) if s.api is aio else next(following)
    return published.digest, dict(s.done(s.api.Subscriber(s.client, s.name).pull())), dict(followed)


@door(
    "TableReader.lookup(keys) TableReader.lookup TableReaders.lookup(keys) TableReaders.lookup "
    "TableCopy.lookup(keys) TableCopy.lookup TableCopy.rows TableReader.rows",
    has_aio=False,
)
def served_tables(s):
    s.table()
    results = []
    for copy_tables in (False, True):
        tables = paramserver.Subscriber(s.client, s.name, copy_tables=copy_tables).pull().tables
        results.append(s.arrays.read(tables["ids"].lookup(s.arrays.keys(KEYS))))
        results.append(s.read(tables.lookup({"ids": s.arrays.keys([9])})))
    return results, tables["ids"].rows()
