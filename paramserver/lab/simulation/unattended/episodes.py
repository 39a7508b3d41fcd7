"""The episodes of a seed. Each injects faults, and states what must and must not come of them.

An episode starts on a settled cluster, and returns False at once if that cluster does not allow it. It may leave
machines stopped, so that the faults of a seed add up. No episode loses a majority for good.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import combinations

from paramserver.consensus.core.interface import GroupId
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import stream
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.lab.simulation import replica_counts
from paramserver.lab.simulation.impaired.machines import Processor, Victim
from paramserver.lab.simulation.impaired.scenario import Impairment
from paramserver.lab.simulation.unattended.fleet import HEALING_S, Fleet
from paramserver.lab.simulation.unattended.machines import DISK, Machine
from paramserver.lab.simulation.unattended.oracle import LARGE_GROUP, is_unfit
from paramserver.lab.simulation.unattended.programs import sleep, wait_until
from paramserver.lab.simulation.unattended.scenario import HEAL_AFTER_S, Place
from paramserver.lab.simulation.unattended.world import DATA_DIRECTORY
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.state import NodeState
from paramserver.v1 import paramserver_pb2 as pb

Episode = Callable[[Fleet], bool]
EPISODES: dict[str, Episode] = {}
BRIEF_S = HEAL_AFTER_S / 3
"""A fault of this length stays below the delay, even with the restart and the reconnection that follow it."""
SLOW_BYTES_PER_S = 100_000
DAY_S = 24 * 3600
STOPS_STORING = (Impairment.HUNG_DISK, Impairment.FILLED_VOLUME, Impairment.DISK_QUOTA)
"""A server with one of these stores nothing once its log has no room left. With any other, it may keep up."""


def episode(function: Episode) -> Episode:
    EPISODES[function.__name__] = function
    return function


# --- servers that stop


@episode
def a_server_dies(fleet: Fleet) -> bool:
    if (victim := fleet.expendable()) is None:
        return False
    fleet.stop(victim)
    return True


@episode
def a_server_is_wiped(fleet: Fleet) -> bool:
    if (victim := fleet.expendable()) is None:
        return False
    fleet.stop(victim)
    fleet.start_empty(victim)
    return True


@episode
def the_metadata_leader_is_wiped(fleet: Fleet) -> bool:
    """Once it is rebuilt, it leads again, although it has never met the servers that are down."""
    victim = fleet.leader(CATALOGUE_GROUP)
    if not fleet.oracle.survives_loss_of([victim]):
        return False
    fleet.stop(victim)
    fleet.start_empty(victim)
    fleet.settle()
    if victim in fleet.oracle.healthy_voters(CATALOGUE_GROUP):
        fleet.try_request(transfer=pb.TransferTo(group=CATALOGUE_GROUP, to_node=fleet.number_of(victim)))
    return True


@episode
def stopped_servers_return(fleet: Fleet) -> bool:
    """Some have their old directories, which are out of date by now, and some are empty."""
    for machine in (stopped := fleet.stopped()):
        if fleet.random.random() < 0.5:
            fleet.note("a server returns", machine)
            machine.start()
        else:
            fleet.start_empty(machine)
    return bool(stopped)


@episode
def the_first_stopped_server_returns(fleet: Fleet) -> bool:
    for machine in (stopped := fleet.stopped())[:1]:
        fleet.note("a server returns", machine)
        machine.start()
    return bool(stopped)


@episode
def several_servers_die_at_once(fleet: Fleet) -> bool:
    """They are a zone, the servers of one machine, or any two."""
    domains: dict[str, list[Machine]] = {}
    for machine in fleet.oracle.sound():
        for domain in filter(None, (machine.config.zone, f"machine {machine.config.machine}")):
            domains.setdefault(domain, []).append(machine)
    candidates = [*domains.values(), *map(list, combinations(fleet.holders(), 2))]
    victims = next((some for some in candidates if len(some) > 1 and fleet.oracle.survives_loss_of(some)), None)
    for machine in victims or ():
        fleet.stop(machine)
    return victims is not None


@episode
def a_zone_has_an_outage(fleet: Fleet) -> bool:
    """Healing may have to crowd the other zones, and must separate the voters again afterwards."""
    zone = fleet.random.choice(fleet.holders()).config.zone
    victims = [machine for machine in fleet.oracle.sound() if machine.config.zone == zone]
    if not zone or not fleet.oracle.survives_loss_of(victims):
        return False
    for machine in victims:
        fleet.stop(machine)
    fleet.settle()
    for machine in victims:
        machine.start()
    return True


@episode
def the_target_of_a_repair_fails(fleet: Fleet) -> bool:
    world = fleet.world

    def targets() -> list[Machine]:
        numbers = {move.to_node for move in placement.moves.values()} if (placement := world.placement()) else set()
        return [machine for machine, server in world.servers().items() if server.config.node in numbers]

    if not fleet.random.choice((a_server_dies, a_server_is_wiped))(fleet):
        return False
    wait_until(targets, 3 * HEAL_AFTER_S, poll_s=0.02)
    sleep(fleet.random.uniform(0, 0.15))
    for target in targets()[:1]:
        if fleet.oracle.survives_loss_of([target]):
            fleet.note("a repair's target fails", target)
            fleet.stop(target)
            if fleet.random.random() < 0.5:
                fleet.start_empty(target)
    return True


@episode
def the_metadata_leader_keeps_changing(fleet: Fleet) -> bool:
    """No term lasts as long as the delay, and a dead server must be replaced all the same."""
    # A vanished machine would delay each check by a timeout, which is not scaled down like the delay and the terms.
    if fleet.stopped() or (victim := fleet.expendable()) is None:
        return False
    victim.kill("a fault")
    for _ in range(HEALING_S // HEAL_AFTER_S):
        sleep(0.8 * HEAL_AFTER_S)
        if not fleet.oracle.shortfall():
            return True
        leader, voters = fleet.world.leader(CATALOGUE_GROUP), fleet.oracle.healthy_voters(CATALOGUE_GROUP)
        if others := [machine for machine in voters if machine.server is not leader]:
            fleet.try_request(transfer=pb.TransferTo(group=CATALOGUE_GROUP, to_node=fleet.number_of(others[0])))
    raise Violated(f"healing made no progress while its leader kept changing: {fleet.oracle.shortfall()}")


# --- servers that fail without stopping


@episode
def a_fault_is_brief(fleet: Fleet) -> bool:
    if (victim := fleet.expendable()) is None:
        return False
    fleet.calm_down()
    with fleet.changing_nothing("a restart was shorter than the delay"):
        victim.kill("it restarts")
        sleep(BRIEF_S)
        victim.start()
        sleep(HEAL_AFTER_S)
    fleet.calm_down()
    with fleet.changing_nothing("the fault was shorter than the delay"):
        match fleet.random.choice(("power cut", "pause", "partition")):
            case "power cut":
                fleet.cut_power(victim)
                sleep(BRIEF_S)
                victim.start()
            case "pause":
                fleet.note("a pause", victim)
                victim.pause()
                sleep(1.5 * BRIEF_S)
                victim.resume()
            case _:
                with fleet.cut_off([victim]):
                    sleep(BRIEF_S)
        sleep(HEAL_AFTER_S)
    return True


@episode
def a_server_is_cut_off(fleet: Fleet) -> bool:
    if (victim := fleet.expendable()) is None:
        return False
    with fleet.cut_off([victim]), fleet.marked(fleet.conditions.failing, [victim]):
        fleet.settle()
    return True


@episode
def only_the_metadata_leader_loses_a_server(fleet: Fleet) -> bool:
    """The voters of the other groups keep up with their own leaders, so they must stay. A worker can restart."""
    fleet.calm_down()
    world, here = fleet.world, fleet.leader(CATALOGUE_GROUP)
    victim = next((one for one in fleet.holders() if one is not here and fleet.oracle.survives_loss_of([one])), None)
    if victim is None:
        return False
    leaders = {group: world.leader(group) for group in victim.handles}
    kept = [group for group, server in leaders.items() if server not in (here.server, victim.server)]
    links = [(here.node, victim.node), (victim.node, here.node)]
    fleet.note("a broken link", here, victim)
    world.network.cut(links)
    fleet.restart_worker()  # Opening a model needs a route from the metadata leader to each group's leader.
    for _ in range(10 * HEAL_AFTER_S):
        sleep(0.25)
        kept = [group for group in kept if world.leader(group) is leaders[group]]
        if moved := [group for group in kept if victim not in fleet.oracle.healthy_voters(group)]:
            raise Violated(f"healing moved a voter of group {moved[0]} that kept up with its leader")
    world.network.heal(links)
    return True


@episode
def the_survey_misses_the_only_voter_in_a_zone(fleet: Fleet) -> bool:
    """It keeps up with its own leader. While its zone is unknown, a move into that zone would seem to help."""
    world = fleet.world
    if len({place.zone for place in fleet.places.values()}) < 2:
        return False
    fleet.calm_down()
    here = fleet.leader(CATALOGUE_GROUP)
    for group in world.groups:
        voters, before = fleet.oracle.healthy_voters(group), world.configuration(group)
        zones = Counter(voter.config.zone for voter in voters)
        lone = min(voters, key=lambda voter: zones[voter.config.zone])
        are_distinct = len({here, lone, fleet.leader(group)}) == 3
        if len(zones) == 2 and are_distinct and fleet.oracle.survives_loss_of([lone]):
            links = [(here.node, lone.node), (lone.node, here.node)]
            fleet.note("a broken link", here, lone)
            world.network.cut(links)
            with fleet.stalling():
                is_cut_off = wait_until(partial(_leads, fleet, here, group), 2 * HEAL_AFTER_S, 0.1)
            if not is_cut_off and world.configuration(group) != before:
                raise Violated(f"healing changed group {group}, whose voters all kept up with its leader")
            world.counts["voters that only the survey missed"] += not is_cut_off
            world.network.heal(links)
            return True
    return False


def _leads(fleet: Fleet, machine: Machine, group: GroupId) -> bool:
    return fleet.world.leader(group) is machine.server


@episode
def a_server_crashes_in_a_loop(fleet: Fleet) -> bool:
    """It is never down for as long as the delay. Once it is replaced, no replica may return to it."""
    if (victim := fleet.expendable()) is None:
        return False

    def crash() -> None:
        victim.start()
        sleep(0.3 * HEAL_AFTER_S)
        victim.kill("it crashes")
        sleep(0.8 * HEAL_AFTER_S)

    fleet.note("a crash loop", victim)
    with fleet.marked(fleet.conditions.failing, [victim]):
        for _ in range(HEALING_S // HEAL_AFTER_S + 2):
            crash()
            if not fleet.oracle.shortfall():
                break
        else:
            raise Violated(f"a server that crashes in a loop was not replaced: {fleet.oracle.shortfall()}")
        victim.start()
        with fleet.changing_nothing("the only change was that a server which keeps crashing had started again"):
            sleep(0.6 * HEAL_AFTER_S)
    return True


@episode
def a_leader_cannot_reach_a_spare(fleet: Fleet) -> bool:
    """The metadata leader reaches it, but a repair must choose the other spare."""
    fleet.calm_down()
    world, group = fleet.world, fleet.world.groups[-1]
    leader, metadata_leader = fleet.leader(group), fleet.leader(CATALOGUE_GROUP)
    spares = [machine for machine in fleet.oracle.sound() if not machine.handles and not machine.memory]
    others = [one for one in fleet.oracle.healthy_voters(group) if one not in (leader, metadata_leader)]
    if len(spares) < 2 or leader is metadata_leader or not others or not fleet.oracle.survives_loss_of(others[:1]):
        return False
    links = [(leader.node, spares[-1].node), (spares[-1].node, leader.node)]
    fleet.note("a broken link", leader, spares[-1])
    world.network.cut(links)
    with fleet.marked(fleet.conditions.doubtful, spares[-1:]):
        fleet.stop(others[0])
        fleet.settle()
    world.network.heal(links)
    return True


def impair(fleet: Fleet, impairment: Impairment) -> bool:
    """Give a server an impairment of the `impaired` seeds. Another server may die once that one is replaced."""
    if (machine := fleet.expendable()) is None:
        return False
    world, conditions = fleet.world, fleet.conditions
    victim = Victim(world, machine, Processor(world, machine, 4 * SLOW_BYTES_PER_S), DISK)
    lost_links = [(machine.node, other) for other in world.nodes if other != machine.node]
    fleet.note(f"impairment: {impairment.value}", machine)
    victim.impair(impairment, SLOW_BYTES_PER_S, lost_links, (8, 2) if impairment is Impairment.PAUSES else None)
    # A server whose messages are lost cannot notice that. Any other may recover, for example by compacting its log.
    with fleet.marked(conditions.failing if impairment is Impairment.ONE_WAY_LOSS else conditions.doubtful, [machine]):
        wait_until(lambda: is_unfit(machine), HEALING_S if impairment in STOPS_STORING else 2 * HEAL_AFTER_S, 0.25)
        fleet.settle()
        if fleet.random.random() < 0.4 and a_server_dies(fleet):
            fleet.note("a death beside an impairment")
            fleet.settle()
    victim.repair()
    machine.kill("its repair needs a restart")
    machine.start()
    return True


@episode
def a_disk_is_full(fleet: Fleet) -> bool:
    return impair(fleet, Impairment.FILLED_VOLUME)


@episode
def a_server_is_impaired(fleet: Fleet) -> bool:
    return impair(fleet, fleet.random.choice([one for one in Impairment if one is not Impairment.NONE]))


# --- an operator


@episode
def a_server_is_in_maintenance(fleet: Fleet) -> bool:
    """It keeps its replicas while it is down. Once it runs, a forgotten flag stops no other repair, but is reported."""
    if (machine := fleet.expendable()) is None:
        return False
    number = fleet.number_of(machine)
    fleet.note("maintenance", machine)
    fleet.calm_down()
    fleet.request(drain=pb.DrainNode(node=number, leaders_only=True))
    fleet.conditions.in_maintenance[number] = machine
    fleet.stop(machine)
    sleep(2 * HEAL_AFTER_S)
    fleet.settle()
    machine.start()
    fleet.wait(lambda: machine.server and machine.server.is_ready, "the restart")
    fleet.settle()
    fleet.random.choice((a_server_dies, a_server_is_wiped))(fleet)
    fleet.settle()
    fleet.world.skipped_s += DAY_S
    fleet.wait(lambda: any("in maintenance for" in one for one in fleet.health().problems), "reporting the maintenance")
    del fleet.conditions.in_maintenance[number]
    fleet.request(drain=pb.DrainNode(node=number, undo=True))
    return True


@episode
def an_operator_moves_a_replica(fleet: Fleet) -> bool:
    """Healing leaves the result alone, because the group is as safe as before."""
    group = fleet.random.choice(fleet.world.groups)
    voters = fleet.oracle.healthy_voters(group)
    source = fleet.random.choice(voters)
    others = [machine for machine in voters if machine is not source]
    targets = [one for one in fleet.oracle.sound() if one not in voters and not one.memory]
    domains = [(one.config.zone, one.config.machine) for one in others]
    targets = [one for one in targets if _is_as_spread(one, source, domains)]
    if not targets or any(map(fleet.oracle.lagging_nodes, fleet.world.groups)):
        return False
    fleet.calm_down()
    move = pb.MoveReplica(group=group, from_node=fleet.number_of(source), to_node=fleet.number_of(targets[0]))
    if not fleet.try_request(move=move):
        return False
    fleet.note("an operator's move", source, targets[0])
    fleet.settle()
    with fleet.changing_nothing("an operator had chosen an equally safe placement"):
        sleep(HEAL_AFTER_S)
    return True


def _is_as_spread(target: Machine, source: Machine, others: list[tuple[str, str]]) -> bool:
    def sharing(machine: Machine) -> tuple[int, int]:
        zone, host = machine.config.zone, machine.config.machine
        return sum(one == zone for one, _ in others), sum(one == host for _, one in others)

    return sharing(target) <= sharing(source) and sharing(target)[1] <= sharing(source)[1]


# --- data directories


@episode
def a_volume_is_mounted_late(fleet: Fleet) -> bool:
    """The server is rebuilt below the mount point, and then starts with its former directory, which must be kept.

    With `--join-cluster`, the empty directory gets a number of its own, so the former one is still a member.
    """
    if (machine := fleet.expendable()) is None or machine.server is None:
        return False
    former = machine.server.disk.identity.uuid
    fleet.note("a late mount", machine)
    fleet.stop(machine)
    volume = machine.mount()
    machine.start()
    fleet.settle()
    machine.kill("it restarts")
    machine.mount(volume)
    machine.start()
    returned = machine.server
    fleet.settle()
    if fleet.places[machine].joins_automatically and machine.server is returned:
        if fleet.placement().nodes[fleet.number_of(machine)].node_uuid != former:
            raise Violated("a server runs on a data directory that the cluster does not list")
        return True
    if returned is None or returned.is_ready:
        raise Violated("a server reported that it is ready, although its data directory had been replaced")
    if not volume.listdir(f"{DATA_DIRECTORY}/former-{former.hex()[:12]}/wal"):
        raise Violated("the former data directory was not kept")
    return True


@episode
def a_stopped_group_needs_a_late_volume(fleet: Fleet) -> bool:
    """One voter is down, and another starts without its volume. Its directory must still count when it returns."""
    for group in fleet.world.groups[1:]:
        for down, late in combinations(fleet.oracle.healthy_voters(group), 2):
            metadata = fleet.oracle.healthy_voters(CATALOGUE_GROUP)
            if fleet.stopped() or 2 * len(set(metadata) - {down, late}) <= len(metadata):
                continue
            fleet.note("a lost majority", down, late)
            with fleet.stalling():
                fleet.stop(down)
                fleet.stop(late)
                volume = late.mount()
                late.start()
                sleep(2.5 * HEAL_AFTER_S)
                late.kill("it restarts")
                late.mount(volume)
                late.start()
                fleet.settle()
            return True
    return False


@episode
def a_server_starts_on_an_old_copy(fleet: Fleet) -> bool:
    """The copy lacks acknowledged entries, so the server must exit."""
    if (machine := fleet.expendable()) is None:
        return False
    machine.kill("its directory is copied")
    old: MemoryFileSystem = copy.deepcopy(machine.filesystem)
    machine.start()
    fleet.settle()
    fleet.note("an old copy", machine)
    machine.kill("its directory is replaced by the copy")
    machine.mount(old)
    machine.start()
    fleet.wait(lambda: "older copy" in machine.last_words, "the exit of the server")
    fleet.start_empty(machine)
    return True


@episode
def a_stale_server_must_vote(fleet: Fleet) -> bool:
    """A server misses the rebuild of another. When the third stops, the first two must accept each other."""
    voters = fleet.oracle.healthy_voters(CATALOGUE_GROUP)
    if len(voters) != 5 or fleet.stopped():
        return False
    voters = fleet.random.sample(voters, len(voters))
    if not (pair := next(filter(fleet.oracle.survives_loss_of, map(list, combinations(voters, 2))), None)):
        return False
    (stale, rebuilt), others = pair, [machine for machine in voters if machine not in pair]
    number = fleet.number_of(stale)
    fleet.note("a stale node list", stale, rebuilt)
    fleet.calm_down()
    fleet.request(drain=pb.DrainNode(node=number, leaders_only=True))
    fleet.conditions.in_maintenance[number] = stale
    fleet.stop(stale)
    fleet.stop(rebuilt)
    fleet.start_empty(rebuilt)
    fleet.settle()
    with fleet.stalling():
        for machine in others[:2]:
            machine.kill("it restarts")
        stale.start()
        fleet.wait(fleet.world.placement, "an election with the stale server's vote", within_s=2 * HEAL_AFTER_S)
        for machine in others[:2]:
            machine.start()
        del fleet.conditions.in_maintenance[number]
        fleet.request(drain=pb.DrainNode(node=number, undo=True))
        fleet.settle()
    return True


# --- the cluster outlives its machines


def _lose_founders(fleet: Fleet) -> list[Machine] | None:
    """Stop the founders one at a time, if the other machines can hold the cluster."""
    founders = [fleet.world.nodes[number] for number in fleet.world.founders]
    others = [machine for machine in fleet.oracle.sound() if machine not in founders and not machine.memory]
    if len(others) < 3 or any(one not in fleet.places or fleet.places[one].joins_automatically for one in founders):
        return None
    for machine in founders:
        if machine.running:
            fleet.stop(machine)
            fleet.settle()
    return founders


@episode
def the_founders_return_empty(fleet: Fleet) -> bool:
    """The cluster reaches only the first of them, which must keep the others from founding a second one."""
    if (founders := _lose_founders(fleet)) is None:
        return False
    world = fleet.world
    fleet.start_empty(founders[0])
    fleet.wait(
        lambda: founders[0].server and founders[0].server.disk.identity.joined, "noticing the cluster", within_s=3
    )
    with fleet.cut_off(founders):
        for machine in founders[1:]:
            fleet.start_empty(machine)
        sleep(HEAL_AFTER_S)
    world.counts["founders returned empty"] += 1
    return True


@episode
def the_founders_found_a_second_cluster(fleet: Fleet) -> bool:
    """They return empty behind a partition. A worker that restarts meanwhile still has only their addresses.

    The partition ends last for one founder. Meanwhile, all its peers wait for the older cluster.
    """
    if (founders := _lose_founders(fleet)) is None:
        return False
    world = fleet.world

    def impostors() -> list[Machine]:
        return [
            one
            for one in founders
            if one.server and world.is_impostor(one.server) and one.server.disk.identity.founding
        ]

    fleet.harm.may_found_again = True
    with fleet.cut_off(founders):
        for machine in founders:
            fleet.start_empty(machine)
        fleet.wait(lambda: impostors() == founders, "the second founding")
        fleet.note("a second cluster", *founders)
        fleet.restart_worker()
    last = founders[-1]
    links = [pair for one in world.nodes.keys() - set(world.founders) for pair in ((one, last.node), (last.node, one))]
    world.network.cut(links)
    fleet.wait(lambda: impostors() in ([], [last]), "stopping the younger cluster", within_s=3 * HEAL_AFTER_S)
    sleep(HEAL_AFTER_S / 2)
    world.network.heal(links)
    fleet.wait(lambda: not impostors(), "stopping the last server of the younger cluster", within_s=3 * HEAL_AFTER_S)
    if exited := [one for one in founders if not one.running]:
        raise Violated(f"the server on machine {exited[0].node} needs an operator: {exited[0].last_words}")
    fleet.harm.may_found_again = False
    return True


@episode
def every_server_is_replaced_twice(fleet: Fleet) -> bool:
    """A machine is wiped, or gives way to a new one with another address. The worker then restarts."""
    if fleet.stopped() or any(machine.memory for machine in fleet.places):
        return False
    for _ in range(2):
        for machine in list(fleet.places):
            if not fleet.oracle.survives_loss_of([machine]):
                raise Violated(f"the settled cluster cannot lose machine {machine.node}")
            fleet.stop(machine)
            if fleet.places[machine].joins_automatically and fleet.random.random() < 0.7:
                fleet.replace_machine(machine)
            else:
                fleet.start_empty(machine)
            fleet.settle()
    fleet.world.counts["every server replaced twice"] += 1
    fleet.restart_worker()
    return True


@episode
def a_machine_expires_and_returns(fleet: Fleet) -> bool:
    """A new machine takes its replicas. When it returns after its removal, it joins again."""
    world, machine = fleet.world, fleet.expendable()
    if machine is None or not fleet.places[machine].joins_automatically or machine.memory:
        return False
    number, place = fleet.number_of(machine), fleet.places[machine]
    fleet.stop(machine)
    fleet.replace_machine(machine)
    fleet.settle()

    def is_removed() -> bool:
        placement = world.placement()
        return placement is not None and placement.nodes[number].state is NodeState.REMOVED

    if not any(number in fleet.oracle.lagging_nodes(group) for group in world.groups):
        fleet.wait(is_removed, "the removal of the silent node")
    fleet.places[machine] = place
    records = len(fleet.placement().nodes)
    machine.start()
    fleet.settle()
    if len(fleet.placement().nodes) > records:
        raise Violated("a machine that joined got a new number, although an expired one was free")
    return True


@episode
def a_server_is_down_for_long(fleet: Fleet) -> bool:
    """It stays a member if it has a number from an operator, or still has voters."""
    if (machine := fleet.expendable()) is None:
        return False
    fleet.stop(machine)
    sleep(8 * HEAL_AFTER_S)
    return True


@episode
def a_worker_restarts(fleet: Fleet) -> bool:
    fleet.restart_worker()
    return True


@episode
def the_number_of_replicas_changes(fleet: Fleet) -> bool:
    """Sometimes the operator changes it back at once, or a server dies while the groups grow or shrink."""
    if not fleet.set_replicas(replica_counts.other(fleet.conditions.replicas)):
        return False
    sleep(fleet.random.uniform(0, 0.6))
    if (chance := fleet.random.random()) < 0.15:
        fleet.set_replicas(replica_counts.other(fleet.conditions.replicas))
    elif chance < 0.4 and not fleet.stopped():
        a_server_dies(fleet)
    return True


CHANGE_OF_REPLICAS = the_number_of_replicas_changes.__name__
LONG = ("every_server_is_replaced_twice", "a_machine_expires_and_returns", "a_server_is_down_for_long")
WITHOUT_FOUNDERS = ("the_founders_return_empty", "the_founders_found_a_second_cluster")
COMMON = ("a_server_is_impaired", "a_server_is_impaired", "several_servers_die_at_once", "stopped_servers_return")


def play(fleet: Fleet, name: str) -> bool:
    """Run an episode if the cluster allows it, and then wait for healing."""
    if not EPISODES[name](fleet):
        return False
    fleet.world.trace.add("episode", f"{name} has injected its faults")
    fleet.settle()
    fleet.world.counts[name] += 1
    return True


def draw_opening(seed: int, places: Sequence[Place], founders: int) -> str:
    """Return an episode that is hard only for a cluster like this one, or "". Uniform draws rarely pair the two."""
    spares, zones = places[founders:], len({place.zone for place in places})
    is_hard = {
        "a_leader_cannot_reach_a_spare": sum(not spare.is_small for spare in spares) >= 2,
        "a_server_crashes_in_a_loop": zones > 2 or founders >= LARGE_GROUP,
        "a_server_dies": bool(spares) and all(spare.is_small for spare in spares),
        "several_servers_die_at_once": founders >= LARGE_GROUP,
        "the_survey_misses_the_only_voter_in_a_zone": zones == 2,
    }
    source, names = stream(seed, "unattended opening"), [name for name, holds in is_hard.items() if holds]
    return source.choice(names) if names and source.random() < 0.5 else ""


def play_at_random(fleet: Fleet, *, varies_replicas: bool) -> None:
    """Run two or three episodes, or one long one. With `varies_replicas`, the cluster first grows to five replicas."""
    names = [name for name in (*EPISODES, *COMMON) if name != CHANGE_OF_REPLICAS]
    left, founders = fleet.random.choice((2, 2, 3)), len(fleet.world.founders)
    if varies_replicas:
        play(fleet, CHANGE_OF_REPLICAS)
        names += [CHANGE_OF_REPLICAS] * (len(names) // 4)
    if opening := draw_opening(fleet.world.seed, list(fleet.places.values()), founders):
        left -= play(fleet, opening)
    elif len(fleet.places) >= 2 * founders:  # Few clusters can outlive all their founders.
        left -= play(fleet, fleet.random.choice(WITHOUT_FOUNDERS))
    while left > 0:
        returns = len(fleet.stopped()) > 1 and fleet.random.random() < 0.5
        if play(fleet, name := "the_first_stopped_server_returns" if returns else fleet.random.choice(names)):
            left -= 3 if name in LONG else 1
