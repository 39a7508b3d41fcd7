"""Simulates the complete system while ranks train with the features that a typical training script uses.

These features are parameter groups, gradient clipping, tracked state and gathers. *Tracked state* is data that a rank
stores on the servers with each step, such as a scheduler's state. A *gather* collects one value from every rank.

`recipe_worker.py` is the training script, and `recipe_reference.py` checks every update. This module generates the
model. It also checks that all replicas hold the same *rank values*, which are the gathered values and the tracked
state.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from paramserver.consensus.core.interface import Entry, GroupId, NodeId
from paramserver.consensus.runtime.interface import StateMachine
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation.models import draw_codecs, values_digest
from paramserver.lab.simulation.recipe_reference import Recipe
from paramserver.lab.simulation.recipe_worker import RecipeWorker, Script
from paramserver.lab.simulation.system import SystemLoad, run_load
from paramserver.model.spec import Mode, TensorSpec
from paramserver.numerics.optimizers import OptimizerSpec, adagrad, adam, adamw, momentum, rmsprop, sgd
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.shard.leader.aggregation import GradientAggregator
from paramserver.server.shard.machine.commands import ApplyStaged, UpdateBlock
from paramserver.server.shard.machine.kinds import decode
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import Result, Updated
from paramserver.server.shard.machine.state import Shard

AMBUSH_PROBABILITY = 0.1


class RecipeLoad(SystemLoad):
    def __init__(
        self,
        *,
        seed: int,
        load_ms: int,
        optimizer: OptimizerSpec | None = None,
        one_block: bool = False,
        has_groups: bool = True,
    ) -> None:
        source = stream(seed, "recipe")
        super().__init__(seed=seed, load_ms=load_ms, mode=source.choice((Mode.FIXED, Mode.FIXED, Mode.ELASTIC)))
        drawn = source.choice((sgd(0.1), momentum(0.05), adam(0.01), adamw(0.01), adagrad(0.1), rmsprop(0.01)))
        optimizer = optimizer or drawn
        tensors = (
            TensorSpec("a", (37, 31)),
            TensorSpec("b", (source.randrange(1, 900),), group=1),
            TensorSpec("c", ()),
            TensorSpec("d", (source.randrange(1, 2000),), group=1),
            TensorSpec("mean", (7,), buffer=True),
            TensorSpec("count", (), buffer=True),
        )
        groups = optimizer, optimizer.of(optimizer.numbers() | {"weight_decay": 0.1})
        spec = replace(self.training.spec, tensors=tensors, optimizer=optimizer, param_groups=groups)
        if one_block:
            spec = replace(spec, tensors=tensors[1:3])
        if not has_groups:
            trained = tuple(replace(one, group=0) for one in spec.tensors if not one.buffer)
            spec = replace(spec, tensors=trained, param_groups=())
        if spec.mode is Mode.FIXED:
            self._count = max(spec.ranks, source.choice((1, 2, 2, 3)))
        spec, codecs = draw_codecs(seed, replace(spec, ranks=self._count))
        self.training = self._recipe = Recipe(seed, spec, codecs, clips=source.random() < 0.7)
        self._script = Script(self._recipe, tracks=source.random() < 0.6, releasing=self._ambush)
        self._random = source
        self._visited = False
        self._values: dict[tuple[GroupId, int], list[bytes]] = {}
        """The digests of the rank values after each (group, log index), from the first replica that applied the entry.
        """

    def _new_worker(self, rank: int) -> RecipeWorker:
        return RecipeWorker(self, rank, self._script)

    def _run_of(self, model: ModelRecord) -> Recipe:
        return self._recipe

    def begin(self, cluster: Cluster) -> None:
        self._recipe.counts = cluster.counts
        super().begin(cluster)

    def decided(self, model: ModelRecord) -> None:
        super().decided(model)
        self._recipe.views[model.view.number] = model.view

    def watch_machine(self, node: NodeId, group: GroupId, machine: StateMachine) -> None:
        super().watch_machine(node, group, machine)
        if isinstance(machine, ShardMachine):
            self._watch(node, machine)

    def _watch(self, node: NodeId, machine: ShardMachine) -> None:
        apply, update, restore = machine.apply, machine._update_block, machine.restore

        def checked_update(shard: Shard, pushes: Sequence[UpdateBlock]) -> Sequence[Result]:
            (command,), (result,) = pushes, update(shard, pushes)
            if isinstance(result, Updated) and result.block < self._recipe.layout.blocks:
                self._recipe.applied(command, result.weights)
            return [result]

        def checked_apply(entry: Entry) -> Result:
            result = apply(entry)
            self.cluster.counts["staged sums applied"] += isinstance(decode(entry.payload), ApplyStaged)
            digests = [values_digest(shard.values) for shard in machine.shards.values()]
            if self._values.setdefault((machine.group, entry.index), digests) != digests:
                raise Violated(f"node {node}, group {machine.group}: rank values differ after entry {entry.index}")
            return result

        def counted_restore(chunks: Iterator[memoryview]) -> None:
            restore(chunks)
            for shard in machine.shards.values():
                self.cluster.counts["snapshots restored with records"] += bool(shard.values.records)
                self.cluster.counts["snapshots restored with gathers"] += bool(shard.values.gathered)
                self.cluster.counts["snapshots restored with staged sums"] += any(shard.staged)

        vars(machine).update(apply=checked_apply, _update_block=checked_update, restore=counted_restore)

    def _ambush(self, worker: RecipeWorker) -> None:
        """Occasionally inject a fault between the summing of a step's gradients and their application.

        The servers hold back the summed gradients until the ranks *release* the step. This method is called when a rank
        is about to do so. The fault kills one data group's leader before the release arrives there. Usually the rank is
        killed too, after the other groups have applied the step.
        """
        cluster, source = self.cluster, self._random
        leader = cluster.leader_of(source.choice(cluster.groups[1:]).group)
        if leader is None or source.random() > AMBUSH_PROBABILITY:
            return
        node = cluster.nodes[leader]

        def strike() -> None:
            if node.running and not self._healed:
                node.kill("killed between sum and apply")
                cluster.scheduler.after(source.randrange(20, 300) * MS, lambda: None if self._healed else node.start())

        cluster.scheduler.after(0, strike)
        if source.random() < 0.7:
            cluster.scheduler.after(source.randrange(1, 20) * MS, partial(self.kill, worker, worker.draw_absence_ms()))

    def stopped(self, node: NodeId) -> None:
        server = self._servers.get(node)
        if server is not None:
            aggregators = (one for leader in server.parts.shards.values() for one in leader._aggregators.values())
            sums = (one for each in aggregators if isinstance(each, GradientAggregator) for one in each._sums)
            held = any(one and one.run and one.run.held for one in sums)
            self.cluster.counts["leaders killed between sum and apply"] += held
            staged = any(
                any(one.staged) for leader in server.parts.shards.values() for one in leader._machine.shards.values()
            )
            self.cluster.counts["leaders killed between staging and release"] += held and staged
        super().stopped(node)


def run_recipe_case(case: Case) -> Report:
    """Run the recipe workload. The same case always gives the same report and trace hash."""
    has_groups = stream(case.seed, "groups").random() < 0.7
    return run_load(case, RecipeLoad(seed=case.seed, load_ms=case.options.load_ms, has_groups=has_groups))
