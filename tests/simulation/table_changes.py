"""Simulates edits and changes of tables, and a model whose tensors have different histories."""

import asyncio
from collections import Counter
from dataclasses import replace
from functools import partial

import numpy as np

from paramserver.consensus.simulation.errors import Violated
from paramserver.errors import FailedPrecondition, NotFound
from paramserver.lab.simulation import campaign
from paramserver.lab.simulation.calls import address_of
from paramserver.lab.simulation.changer import SimulatedChanger
from paramserver.lab.simulation.system import SystemLoad, run_load
from paramserver.model.history import Entry
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec
from paramserver.numerics.optimizers import sgd
from paramserver.numerics.tables.keys import distinct
from paramserver.numerics.tables.pages import Page
from paramserver.numerics.tables.spec import Member, TableSpec
from paramserver.worker.checkpoint.change import Change, Revision, declared
from paramserver.worker.checkpoint.change_copy import apply_change
from paramserver.worker.checkpoint.save import Saver
from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.cluster.discovery import Discovery
from paramserver.worker.cluster.network import ClusterNetwork
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.tables.edits import RowEditor
from paramserver.worker.tables.loading import pages_of
from paramserver.worker.tables.lookup import RowReader
from paramserver.worker.tables.names import places, shared_name

KEYS = np.arange(12)


def spec_of(names):
    members = tuple(Member(name, len(KEYS), 0.0, 1) for name in sorted(names))
    table = TableSpec(1, sgd(1.0), 100, buckets=4, members=members).named(shared_name(1, names))
    return ModelSpec("edited", (), sgd(1.0), 1, tables=(table,))


class Editor(SimulatedChanger):
    """Edits rows, renames tables, changes the ranks, and compares all rows with a dictionary after each operation."""

    def _die(self):
        pass

    async def _run(self, network):
        source, counts, routes = self._random, self._system.cluster.counts, Routes()
        cluster = await Discovery(network, [address_of(node) for node in self._system.cluster.nodes]).run(routes)
        parts = {"network": ClusterNetwork(network, cluster), "cluster": cluster, "routes": routes}
        catalogue, sent = Catalogue(*parts.values(), self._session, self.name), Counter()
        editor = RowEditor(
            *parts.values(), catalogue, lambda size: sent.update([model.model]) or source.randbytes(size)
        )
        rows = {name: np.zeros(len(KEYS), np.float32) for name in ("a", "m", "z")}
        model = await catalogue.create(spec_of(rows))
        while not model.open:
            try:
                model = await catalogue.open(model, (await catalogue.claim_initialization(model)).epoch)
            except FailedPrecondition:
                model = await catalogue.describe("edited")
        while self.left != 0:
            name, keys = source.choice(sorted(rows)), np.array(source.sample(list(KEYS), 4))
            place, kind = places(model.spec.tables)[name], source.choice(("write", "write", "delete", "change"))
            if kind == "change":
                new = f"{source.choice('amz')}{counts['change']}"
                asked = replace(spec_of({*rows, new} - {name}), ranks=1 + (model.spec.ranks % 3))
                revision = Revision(model.spec, asked, declared(Change({name: new}, name=new, ranks=asked.ranks)))
                try:
                    new_saver = partial(Saver, **parts, catalogue=catalogue, replicas=None)
                    await apply_change(editor, new_saver, model, revision, {}, {}, asyncio.to_thread)
                except FailedPrecondition, NotFound:
                    counts["changes failed"] += 1
                before, model = model, await catalogue.describe("edited")
                if model.model != before.model:
                    rows[new] = rows.pop(name)
                    counts["changes made"] += 1
            elif kind == "write":
                rows[name][keys] = source.random()
                await editor.edit(
                    model, 0, next(pages_of(place.stored, (place.stored_keys(keys), rows[name][keys, None])))
                )
            else:
                rows[name][keys], hashes = 0, distinct(place.stored_keys(keys)).hashes
                await editor.edit(model, 0, Page(hashes[:0], keys[:0], np.empty((0, 1), np.float32), hashes))
            reader = RowReader(**parts, model=partial(replace, model), layout=Layout(model.spec))
            reader.min_edits = await editor.counts(model)
            if sum(reader.min_edits) != sent[model.model] * model.parts:
                raise Violated(f"{sent[model.model]} edits were sent to each part, and {reader.min_edits} applied")
            for name, place in places(model.spec.tables).items():
                found = distinct(place.stored_keys(KEYS))
                if (found.expand((await reader.read([found.hashes], PullTarget(0))).rows[0])[:, 0] != rows[name]).any():
                    raise Violated(f"table {name} has wrong rows after a {kind}")
            counts[kind] += 1
            self.left = self.left and self.left - 1


class EditLoad(SystemLoad):
    changer = Editor

    def begin(self, cluster):
        self._count, self._deaths = 0, []
        super().begin(cluster)

    def decided(self, model):
        pass

    def _pins(self):
        return []

    def acknowledged(self):
        return self.cluster.counts["write"]

    def check(self):
        """The editor has checked every operation, and the simulator compares the replicas."""


def run_edits_seed(seed, protocol="raft"):
    case = campaign.draw_case(seed, kind=campaign.SYSTEM, nodes=3, protocol=protocol)
    return run_load(case, EditLoad(seed=seed, load_ms=case.options.load_ms, changing=True))


class CohortLoad(SystemLoad):
    """The middle tensor has its own optimizer scalars, which must advance exactly like those of the reference."""

    def begin(self, cluster):
        spec = replace(self.training.spec, history=(Entry(0, (), reset=("b",)),))
        self.training.spec, self.training.layout = spec, Layout(spec)
        cluster.counts["cohorts"] += spec.needs_history
        super().begin(cluster)


def run_cohorts_seed(seed):
    case = campaign.draw_case(seed, kind=campaign.SYSTEM, nodes=3)
    return run_load(case, CohortLoad(seed=seed, load_ms=case.options.load_ms))
