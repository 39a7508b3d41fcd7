"""Runs the complete parameter server as the workload of a simulated cluster.

The metadata group (group 0), the data groups, the RPC services and the clients all run real code. Workers create and
initialize a model, claim ranks, train, crash and restart. The final checks are:

* Every data replica is bit-identical to the reference run (`reference.py`).
* The metadata group's replicas are equal.
* There is exactly one model, and at most one session per client.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from paramserver.common.checksum import digest
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime.interface import StateMachine
from paramserver.consensus.simulation.case import Case, draw_options
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.disk import DiskLimits
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.node import Owner, SimulatedNode, SimulationContext
from paramserver.consensus.simulation.plans import draw_faults
from paramserver.consensus.simulation.profile import draw_profile
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.roster import GroupSpec
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.consensus.simulation.wire import through_codec
from paramserver.lab.simulation import replica_counts
from paramserver.lab.simulation.calls import Service
from paramserver.lab.simulation.changer import SimulatedChanger
from paramserver.lab.simulation.course import Course
from paramserver.lab.simulation.elastic import ElasticSteps, WholeSteps, draw_absences, draw_members, watch
from paramserver.lab.simulation.line import Line, Lines
from paramserver.lab.simulation.member import SimulatedMember
from paramserver.lab.simulation.models import draw_codecs, draw_spec, shard_digest
from paramserver.lab.simulation.node import ServerNode
from paramserver.lab.simulation.operator import SimulatedOperator
from paramserver.lab.simulation.outsider import SimulatedOutsider
from paramserver.lab.simulation.reference import Training
from paramserver.lab.simulation.server import Server
from paramserver.lab.simulation.worker import SimulatedWorker, draw_deaths
from paramserver.model.spec import Mode
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP, layout
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.placement.records import Move
from paramserver.server.catalogue.placement.replica_moves import TARGET_PATIENCE_S
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.config import NodeConfig
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import Updated
from paramserver.server.shard.options import LeaderOptions
from paramserver.worker.transport.retry import JITTER

STEPS_AFTER = 4


class SystemLoad:
    """The complete system, as a `paramserver.consensus.simulation.cluster.Application`."""

    fixed_steps: type[Training] = WholeSteps
    """The reference run of a model with fixed ranks."""
    changer: type[SimulatedChanger] = SimulatedChanger
    observe_ms = 1000
    """How often servers compare their replicas' states and check for alarms."""
    target_patience_s = TARGET_PATIENCE_S
    counted: tuple[str, ...] = (
        "pushes_repeated",
        "pushes_duplicate",
        "push_batches",
        "push_bundles",
        "sums_dropped",
        "streams_parked",
        "updates_refused",
        "updates_held",
    )
    """The counters of data groups that the report includes."""

    def __init__(
        self,
        *,
        seed: int,
        load_ms: int,
        reshaped: bool = False,
        changing: bool = False,
        keeping: bool = False,
        cutting: bool = False,
        mode: Mode = Mode.FIXED,
        stall_s: float | None = None,
        varies_replicas: bool = False,
    ) -> None:
        """Create the workload for a seed.

        If the mode is `FIXED` and no flag is set, a stale client of another cluster also sends requests.

        Args:
            reshaped: An operator moves replicas during training.
            changing: A client changes the learning rate and saves the model.
            keeping: That client also loads its checkpoints and deletes the model.
            cutting: That client also takes cuts, which pin all models at one moment for a backup.
            mode: In any mode except `FIXED`, training continues while workers join and leave.
            stall_s: If training makes no progress for this many seconds, a save uses the last complete step.
            varies_replicas: The operator also changes the number of replicas.
        """
        self._varies_replicas = varies_replicas
        self._stall_s = stall_s
        source = stream(seed, "training")
        spec = draw_spec(source)
        elastic = mode is not Mode.FIXED
        self._steps = ElasticSteps if elastic else self.fixed_steps
        spec, workers = draw_members(source, spec, mode) if elastic else (spec, spec.ranks)
        self.training: Training = self._steps(seed, *draw_codecs(seed, spec))
        self.lease_ms = source.choice((600, 1200) if elastic else (2500, 5000))
        # The blocks are small, so only a lower limit sends some or all runs to the sum thread.
        loop_bytes = stream(seed, "sums").choice((1, 4096, 1 << 20))
        self.leader_options = LeaderOptions(window_blocks=source.choice((1, 2, 3, 16)), loop_bytes_max=loop_bytes)
        self._deaths = (draw_absences if elastic else draw_deaths)(source, workers, load_ms)
        self._stalls = draw_absences(source, workers, load_ms) if elastic else []
        self._count = workers
        self._seed = seed
        self._servers: dict[NodeId, Server] = {}
        """The latest server of each node, even if it has exited."""
        self._all_servers: list[Server] = []
        """Every server instance so far. The references keep the garbage collector from finalizing interrupted tasks
        during the run.
        """
        self._workers: list[SimulatedWorker] = []
        self._reshaped = reshaped
        self._operator: SimulatedOperator | None = None
        self._changing = changing or keeping or cutting
        self._cutting = cutting
        self.highest_at_pin: dict[tuple[int, int], int] = {}
        """A pin keeps one version of a model readable. For each (model, pin number), this holds the highest block
        version that any replica had when the metadata group created the pin.
        """
        self.comes_and_goes = keeping
        self._changer: SimulatedChanger | None = None
        self._visited = not (reshaped or self._changing or elastic)
        self._outsider: SimulatedOutsider | None = None
        self._pinned: set[tuple[int, int, int]] = set()
        self._courses: dict[int, Course] = {}
        """The expected results and the progress of every model so far, by model id."""
        self._files: dict[tuple[int, tuple[tuple[int, float], ...]], Training] = {}
        """The reference run that each checkpoint came from. The key is the checkpoint's step and its learning rate
        changes.
        """
        self._lines = Lines()
        self._healed = False

    # --- Application ------------------------------------------------------------------------------------------------

    def new_node(self, node: NodeId, context: SimulationContext, owner: Owner, disk: DiskLimits) -> SimulatedNode:
        return ServerNode(node, context, owner, disk, self)

    def _counted(self, result: Updated) -> None:
        training = self._courses[result.model].training
        if isinstance(training, ElasticSteps):
            training.counted(result)
        self.cluster.counts[f"contributions of {result.contributors.bit_count()} ranks"] += 1

    def begin(self, cluster: Cluster) -> None:
        # Seed the global generator that retry back-offs use.
        JITTER.seed(f"{self._seed}/jitter")
        self.cluster = cluster
        cluster.counts.update(self.training.codecs.met(self.training.spec))
        self._workers = [self._new_worker(rank) for rank in range(self._count)]
        for worker in self._workers:
            cluster.scheduler.after((50 + worker.rank * 13) * MS, worker.start)
        if self._reshaped:
            groups = [spec.group for spec in cluster.groups]
            self._operator = SimulatedOperator(self, list(cluster.nodes), groups, varies_replicas=self._varies_replicas)
            self._operator.start()
        if self._changing:
            self._changer = self.changer(
                self, keeping=self.comes_and_goes, cutting=self._cutting, stall_s=self._stall_s
            )
            cluster.scheduler.after(100 * MS, self._changer.start)
        if self._visited:
            self._outsider = SimulatedOutsider(self, list(cluster.nodes), self.training.spec)
            self._outsider.start()
        for at_ms, rank, for_ms in self._stalls:
            cluster.scheduler.at(at_ms * MS, partial(self._workers[rank].stand_still, for_ms))
        for at_ms, rank, away_ms in self._deaths:
            cluster.scheduler.at(at_ms * MS, partial(self.kill, self._workers[rank], away_ms))

    def _new_worker(self, rank: int) -> SimulatedWorker:
        return (SimulatedMember if self.training.spec.mode is Mode.ROUNDS else SimulatedWorker)(self, rank)

    def running(self, node: SimulatedNode) -> None:
        """Do nothing, because a server starts its replicas itself."""

    def stopped(self, node: NodeId) -> None:
        self._add_counters(node)
        self._lines.node_gone(node)

    def _add_counters(self, node: NodeId) -> None:
        server = self._servers.get(node)
        if server is not None:
            for leader in server.parts.shards.values():
                for name in self.counted:
                    self.cluster.counts[name.replace("_", " ")] += leader.counters[name]

    def crash_clients(self, source: random.Random) -> None:
        """Do nothing, because workers are killed on their own schedule."""

    def heal(self) -> None:
        self._healed = True
        for course in self._courses.values():
            course.goal = course.steps + STEPS_AFTER
        if self._operator is not None:
            self._operator.settle()
        if self._changer is not None:
            self._changer.settle()

    def done(self) -> bool:
        if self._quorum_has_moved_away:
            return True
        if self.comes_and_goes and self._some_away:
            return all(worker.done for worker in self._workers)
        changed = self._changer is None or self._changer.done
        trained = all(worker.done for worker in self._workers)
        return trained and changed and not self._pins() and not self._comes_or_goes() and not self._underway()

    @property
    def _some_away(self) -> bool:
        """Whether some nodes have not recovered from their faults yet. Work that needs the metadata group may have to
        wait for them.
        """
        return len(self.cluster.whole) < len(self.cluster.nodes)

    @property
    def _quorum_has_moved_away(self) -> bool:
        """Whether a move has left a group without a quorum on the nodes that were healed first.

        The servers do not know which nodes may still fail, so nothing is promised until all nodes are healed.
        """
        return self._operator is not None and self._some_away and not self.cluster.roster.can_decide(self.cluster.whole)

    def waits_for(self) -> str:
        waiting = [
            f"{worker.name} {'at step ' + str(worker.step) if worker.training else 'without its rank'}"
            for worker in self._workers
            if not worker.done
        ]
        if self._changer is not None and not self._changer.done:
            waiting.append("changes of the model")
        waiting += self._pins() + self._comes_or_goes()
        return ", ".join(waiting + self._underway())

    def _comes_or_goes(self) -> list[str]:
        """Describe the unfinished work of model loads and deletions."""
        if not self.comes_and_goes:
            return []
        leader = self.cluster.leader_of(CATALOGUE_GROUP)
        if leader is None or leader not in self._servers:
            return ["a leader of group 0"]
        catalogue = self._servers[leader].parts.catalogue
        now = catalogue.named(self.training.spec.name)
        waiting = [f"model {model.model} to be loaded" for model in catalogue.models.values() if model.loading]
        waiting += [f"groups {sorted(gone.groups)} to delete model {gone.model}" for gone in catalogue.leaving.values()]
        behind = [worker.name for worker in self._workers if now is None or worker.model != now.model]
        return waiting + [f"{name} to open the model again" for name in behind]

    def _pins(self) -> list[str]:
        """Describe the pins that have not ended. A crashed client's pin lasts until it expires."""
        leader = self.cluster.leader_of(CATALOGUE_GROUP) if self._changing else None
        if leader is None or leader not in self._servers:
            return []
        return [
            f"{model.pinned} to end" for model in self._servers[leader].parts.catalogue.models.values() if model.pinned
        ]

    def _underway(self) -> list[str]:
        """Describe the operator's unfinished requests. Return an empty list while some nodes have not recovered from
        their faults.
        """
        if self._operator is None or self._some_away:
            return []
        if not self._operator.idle:
            return ["the operator's wish"]
        leader = self.cluster.leader_of(CATALOGUE_GROUP)
        if leader is None or leader not in self._servers:
            return ["a leader of group 0"]
        placement = self._servers[leader].parts.catalogue.placement
        stuck = [move for move in placement.moves.values() if self._is_kept_out(move)]
        moves = [
            f"move {move.move} of group {move.group} to node {move.to_node}"
            for move in placement.moves.values()
            if move not in stuck
        ]
        deletable = [one for one in placement.leftovers if not self._cannot_start(one.node)]
        moves += [f"replica {one.replica} of group {one.group} to be deleted" for one in deletable]
        kept = {node for move in stuck for node in self.cluster.roster.nodes_of(move.group)}
        leaving = [node.node for node in placement.nodes.values() if node.then_remove and node.node not in kept]
        moves += [f"node {node} to be removed" for node in leaving if not self._was_told_to_stay(node)]
        return moves

    def _is_kept_out(self, move: Move) -> bool:
        """Return whether the move is blocked because the target node's disk is corrupt.

        Such a move stays blocked until an operator cancels it or replaces the node, so the simulation does not wait for
        the move to finish.
        """
        host = self.cluster.nodes[move.to_node]
        away = bool(host.damaged) and move.group not in host.handles
        return not move.cancelled and (away or host.beyond_repair(move.group))

    def _cannot_start(self, node: NodeId) -> bool:
        """Return whether corruption keeps the node's server down until an operator replaces it."""
        host = self.cluster.nodes[node]
        return bool(host.damaged) and not host.running

    def _was_told_to_stay(self, node: NodeId) -> bool:
        """Return whether the node keeps replicas because the operator cancelled their move."""
        roster = self.cluster.roster
        cancelled = self.cluster.counts["wish to cancel granted"] > 0
        return cancelled and any(node in roster.nodes_of(group) for group in roster.groups)

    def digest(self, machine: StateMachine) -> bytes:
        if isinstance(machine, CatalogueMachine):
            return digest(bytes(chunk) for chunk in machine.snapshot())
        return shard_digest(machine)

    def acknowledged(self) -> int:
        steps = sum(course.steps - course.first for course in self._courses.values())
        return steps * self.training.layout.blocks

    def operations_checked(self) -> int:
        counts = self.cluster.counts
        return self.acknowledged() + counts["linearizable reads"] + counts["bounded reads"]

    def check(self) -> None:
        self.cluster.counts["pins"] += len({(model, number) for model, number, _ in self._pinned})
        steps, course = self._workers[0].step, self._courses[self._workers[0].model]
        if steps < course.steps:
            raise Violated(f"a rank saw the end of step {course.steps}, but the model is now at step {steps}")
        for spec in self.cluster.groups:
            for host in self.cluster.comparable(spec.group):
                node, machine = host.node, host.machines[spec.group].inner
                if isinstance(machine, CatalogueMachine):
                    self._check_catalogue(node, machine)
                elif isinstance(machine, ShardMachine):
                    self._check_shard(node, machine, steps, course)

    def _check_catalogue(self, node: NodeId, machine: CatalogueMachine) -> None:
        models = [model.spec.name for model in machine.models.values()]
        if models != [self.training.spec.name]:
            raise Violated(f"node {node}: group 0 holds the models {models}")
        # The metadata group's leader opens sessions of its own for the moves of a drain.
        sessions = sum(one.name != "group 0" for one in filter(None, map(machine.session, range(1, 10_000))))
        if sessions > len(self._workers) + self._reshaped + self._changing:
            raise Violated(f"node {node}: group 0 holds {sessions} sessions of {len(self._workers)} workers")

    def _check_shard(self, node: NodeId, machine: ShardMachine, steps: int, course: Course) -> None:
        for model, shard in machine.shards.items():
            if model != course.model:
                raise Violated(f"node {node}: group {machine.group} keeps model {model}, which was deleted")
            for place, published in enumerate(shard.block_versions):
                block = shard.info.block_at(place)
                if published.version != steps:
                    raise Violated(f"node {node}: block {block} is at version {published.version}, not {steps}")
                expected = course.training.at(steps)[self.training.layout.block_slice(block)]
                if shard.kept[place] is not None and shard.info.steps.pin is None:
                    raise Violated(f"node {node}: block {block} keeps an old version that is not pinned")
                if getattr(published.weights, "tobytes", bytes)() != expected.tobytes():
                    raise Violated(
                        f"node {node}: block {block}, version {steps}, has other bits than the reference run"
                    )

    def close(self) -> None:
        """Close all event loops after the run has been checked."""
        for worker in self._workers:
            worker.close()
        if self._operator is not None:
            self._operator.close()
        if self._changer is not None:
            self._changer.close()
        if self._outsider is not None:
            self._outsider.close()
        for server in self._all_servers:
            server.loop.close()

    def _highest(self, model: int) -> int:
        """Return the highest version of any of the model's blocks on any server."""
        machines = [leader._machine for server in self._servers.values() for leader in server.parts.shards.values()]
        return max((one.shards[model].highest_version for one in machines if model in one.shards), default=0)

    # --- callbacks for simulated servers and clients ---

    def flags_of(self, common: NodeConfig) -> NodeConfig:
        """Return the flags of the server `common.node`. A workload may change the ones that all workloads use."""
        return common

    def started(self, server: Server) -> None:
        self._servers[server.config.node] = server
        self._all_servers.append(server)

    def watch_machine(self, node: NodeId, group: GroupId, machine: StateMachine) -> None:
        """Add the workload's checks to the state machine of a replica that is starting."""
        if isinstance(machine, ShardMachine) and isinstance(self.training, ElasticSteps):
            watch(machine, self._counted)

    def service(self, node: NodeId) -> Service | None:
        return self._servers[node].service if self.cluster.nodes[node].running else None

    def line(self, line: Line) -> None:
        self._lines.add(line)

    def course(self, model: int) -> Course:
        return self._courses[model]

    def offered(self, step: int, rates: tuple[tuple[int, float], ...], training: Training) -> bool:
        """Register a checkpoint that is about to be loaded, and `training`, the reference run that it came from.

        Checkpoints are identified by their step and rates. Return False if a checkpoint from another reference run is
        already registered with the same step and rates.
        """
        return self._files.setdefault((step, rates), training) is training

    def decided(self, model: ModelRecord) -> None:
        if model.pinned is not None:
            self._pinned.add((model.model, model.pinned.number, model.pinned.stage))
            if (model.model, model.pinned.number) not in self.highest_at_pin:
                self.highest_at_pin[model.model, model.pinned.number] = self._highest(model.model)
        course = self._courses.get(model.model)
        if course is None:
            course = self._courses[model.model] = Course(self.cluster, model, self._run_of(model))
            if self._healed:
                course.goal = course.first + STEPS_AFTER
        course.decided(model)
        if isinstance(course.training, ElasticSteps):
            if course.training.decided(model.view, model.rounds):
                self.cluster.counts["roster made again"] += 1

    def _run_of(self, model: ModelRecord) -> Training:
        if model.loaded is None:
            return self._steps(self._seed, self.training.spec, self.training.codecs)
        return self._files[model.loaded.step, model.loaded.rates].resumed(model.loaded.step)

    def leading(self, node: NodeId, group: GroupId, term: int) -> None:
        self.cluster.trace.add(f"n{node}", f"serves group {group} in term {term}")

    def may_be_wrong(self, group: GroupId) -> bool:
        """Whether a replica of the group may serve wrong values, because a fault has changed its memory."""
        return False

    def alarm(self, line: str) -> None:
        raise Violated(f"alarm: {line}")

    def fault_alarm(self, node: NodeId, line: str) -> None:
        self.cluster.trace.add(f"n{node}", f"alarm: {line}")

    def kill(self, worker: SimulatedWorker, away_ms: int) -> None:
        if self._healed:
            return
        self.cluster.counts["rank killed"] += 1
        worker.die()
        life = worker.life
        self.cluster.scheduler.after(away_ms * MS, lambda: worker.start() if worker.life == life else None)


def lay_out(nodes: Sequence[NodeId], groups: int = 0) -> tuple[GroupSpec, ...]:
    """Return the groups of a cluster that these nodes found. By default, there is one data group per node."""
    first = layout(dict.fromkeys(nodes, ""), groups)
    return tuple(GroupSpec(group, one, {voter: voter for voter in one.voters}) for group, one in first.items())


def draw_system_case(seed: int, *, nodes: int | None = None) -> Case:
    """Return the seed's case for the complete system, with one data group per node."""
    source = stream(seed, "system case")
    count = nodes or source.choice((1, 2, 3, 3, 3, 4))
    options = replace(draw_options(source, seed), load_ms=source.choice((3000, 5000)), heal_ms_max=30_000)
    profile = draw_profile(source)
    case = Case(seed=seed, nodes=count, groups=count, replicas=3, profile=profile, plan=(), options=options)
    groups = tuple(spec.group for spec in lay_out(case.node_ids))
    from_ms = source.choice((0, 800))
    plan = draw_faults(source, nodes=case.node_ids, groups=groups, duration_ms=options.load_ms, from_ms=from_ms)
    return replace(case, plan=plan)


def run_system_case(
    case: Case,
    *,
    reshaped: bool = False,
    changing: bool = False,
    keeping: bool = False,
    cutting: bool = False,
    mode: Mode = Mode.FIXED,
) -> Report:
    """Run the complete system. The same case always gives the same report and trace hash.

    `SystemLoad` describes the options. With `reshaped`, the last node joins later, without replicas.
    """
    load = SystemLoad(
        seed=case.seed,
        load_ms=case.options.load_ms,
        reshaped=reshaped,
        changing=changing,
        keeping=keeping,
        cutting=cutting,
        mode=mode,
        varies_replicas=replica_counts.varies(case),
    )
    return run_load(case, load, spare=reshaped)


def run_load(case: Case, load: SystemLoad, *, spare: bool = False) -> Report:
    """Run a workload on the case's cluster. With `spare`, the last node joins later, without replicas."""
    cluster = Cluster(
        seed=case.seed,
        nodes=case.node_ids,
        groups=lay_out(case.node_ids[:-1] if spare else case.node_ids),
        application=load,
        profile=case.profile,
        plan=case.plan,
        options=case.options,
        wire=through_codec if case.profile.codec else None,
    )
    report = cluster.run()
    load.close()
    return report


def draw_reshaped_case(seed: int, *, nodes: int | None = None) -> Case:
    """Return a system case with at least two nodes, so that one node can start without replicas."""
    count = max(2, nodes or stream(seed, "reshaped").choice((3, 4, 4, 5)))
    return draw_system_case(seed, nodes=count)
