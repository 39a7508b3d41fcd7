"""Accidents with addresses, names, clocks and copies never harm a cluster, or confuse a worker (I2, I8, I9, I13).

The written stories use the checks and the ending of the random ones, in `lab/simulation/stories`.
"""

from unittest.mock import patch

import pytest

from paramserver.consensus.simulation.damage import covered_batches
from paramserver.lab.simulation import campaign
from paramserver.lab.simulation.stories.events import MAIN, OTHER, Story, draw_story_case
from paramserver.lab.simulation.stories.people import People
from paramserver.lab.simulation.stories.run import run_story_case
from paramserver.lab.simulation.stories.stage import Stage
from paramserver.lab.simulation.unattended.clients import SimulatedAdmin
from paramserver.lab.simulation.unattended.programs import sleep, wait_until
from paramserver.lab.simulation.unattended.scenario import HEAL_AFTER_S
from paramserver.lab.simulation.unattended.world import DATA_DIRECTORY
from paramserver.server.features import FULL_TABLES
from paramserver.server.membership.standing import Standing
from paramserver.v1 import paramserver_pb2 as pb
from tests.simulation.seeds import find_failure


def test_a_story_is_repeatable():
    first, second = (campaign.run_one(1, kind=campaign.STORIES) for _ in range(2))
    assert (first.trace_hash, first.plan) == (second.trace_hash, second.plan)


@pytest.mark.long
def test_a_failing_story_shrinks_to_a_few_lines(monkeypatch):
    monkeypatch.setattr(Standing, "_missing", lambda self: set())
    failing = find_failure(lambda seed: campaign.run_one(seed, kind=campaign.STORIES))
    shrunk = campaign.shrink_one(failing.seed, failing, kind=campaign.STORIES).report
    assert not shrunk.ok
    assert len(shrunk.plan) < len(failing.plan)


class Site:
    """Tells a story about one site, with addresses as numbers."""

    def __init__(self, stage: Stage, people: People, name: str = MAIN):
        self.stage, self.people, self.site = stage, people, stage.sites[name]

    def other(self):
        return Site(self.stage, self.people, OTHER)

    def start(self, *addresses, volume=None):
        for address in addresses:
            self.stage.start(self.site, self.stage.nodes[address], volume)

    def stop(self, address, **options):
        return self.stage.stop(self.stage.nodes[address], **options)

    def await_ready(self, *addresses):
        machines = [self.stage.nodes[address] for address in addresses]
        assert wait_until(lambda: all(one.server and one.server.is_ready for one in machines), 20)

    def found(self, *addresses):
        self.start(*addresses)
        assert self.stage.has_members(self.site) or not self.people.found(self.site)
        self.await_ready(*addresses)
        sleep(2)
        assert not self.work()

    def work(self):
        return self.people.visit(self.site)

    def copy(self, address):
        self.stage.truth.watch()
        return self.stage.truth.copy(self.stage.truth.mounted[self.stage.nodes[address]])

    def await_exit(self, address):
        machine = self.stage.nodes[address]
        assert wait_until(lambda: not machine.running, 5)
        return machine.last_words

    def partition(self, *inside):
        everyone = self.stage.nodes
        self.stage.cut((a, b) for a in everyone for b in everyone if (a in inside) != (b in inside))


def story(*reaches, **traits):
    """Turn a script into a test. `reaches` lists counters that must be nonzero."""

    def decorate(script):
        def test():
            told = Story(events=(), **traits)
            report = run_story_case(draw_story_case(0), told, lambda stage, people: script(Site(stage, people)))
            report.raise_if_failed()
            assert set(reaches) <= report.counts.keys()

        test.__doc__ = script.__doc__
        return test

    return decorate


@story("clusters healed", has_members=True)
def test_the_ending_stops_an_empty_member_that_waits_at_an_unknown_address(site):
    """Healing admits such a server only at its node's address, so it must not count as the third machine."""
    site.found(1, 2, 3)
    site.stage.truth.lose(site.stop(3))
    site.start(3)
    site.start(6, volume=site.stop(3))


# --- copies


@story("clusters healed")
def test_a_copy_is_recognized_however_often_it_has_started(site):
    """It starts three times behind a partition, so its count of starts passes the original's."""
    site.found(1, 2, 3)
    copy = site.copy(3)
    site.start(3, volume=site.stop(3))
    site.await_ready(3)
    site.stop(3)
    site.partition(3)
    for _ in range(3):
        site.start(3, volume=copy)
        site.stop(3)
    site.stage.mend()
    site.start(3, volume=copy)
    assert "older copy" in site.await_exit(3)


def destroy_record_of_start(site, address):
    """Restart a server, stop it, and zero the batch that records its start, as a misdirected write does."""
    site.start(address, volume=site.stop(address))
    site.await_ready(address)
    assert not site.work()
    volume = site.stop(address)
    head = [one for one in covered_batches(volume.filesystem, f"{DATA_DIRECTORY}/wal") if not one.start][-1]
    volume.filesystem.overwrite(head.path, bytes(head.end))
    return volume


def former_directories(volume):
    return [name for name in volume.filesystem.listdir(DATA_DIRECTORY) if name.startswith("former-")]


@story("clusters healed")
def test_a_server_with_a_corrupt_record_of_its_start_is_rebuilt(site):
    """The peers do not take the directory for a copy. Its server keeps the files, and can then replace another."""
    site.found(1, 2, 3)
    site.start(3, volume=(volume := destroy_record_of_start(site, 3)))
    assert wait_until(lambda: former_directories(volume), 5), site.stage.nodes[3].last_words
    sleep(HEAL_AFTER_S + 5)
    site.stop(1)
    sleep(2)
    assert not site.work()


@story()
def test_a_corrupt_directory_stays_in_place_while_no_leader_can_rebuild_it(site):
    site.found(1, 2, 3)
    volume, absent = destroy_record_of_start(site, 3), site.stop(2)
    sleep(3)
    site.start(3, volume=volume)
    sleep(5)
    assert (site.stage.nodes[3].running, former_directories(volume)) == (True, [])
    site.start(2, volume=absent)
    assert wait_until(lambda: former_directories(volume), 10)


@story("clusters healed")
def test_an_outdated_directory_stays_out_when_its_only_witness_is_down(site):
    site.found(1, 2, 3)
    copy, unaware = site.copy(3), site.stop(2)
    site.start(3, volume=site.stop(3))
    site.await_ready(3)
    site.stop(3)
    site.start(3, volume=copy)
    assert "older copy" in site.await_exit(3)
    site.stop(1)
    site.start(2, volume=unaware)
    site.start(3, volume=copy)
    assert "older copy" in site.await_exit(3)


@story("clusters healed")
def test_a_clone_does_not_evict_its_original(site):
    site.found(1, 2, 3)
    site.stage.truth.exposed_clones.add(clone := site.copy(3))
    site.start(4, volume=clone)
    assert "already running at node3:7000" in site.await_exit(4)


# --- addresses


@story("clusters healed")
def test_an_empty_machine_takes_the_address_of_an_intact_one(site):
    site.found(1, 2, 3)
    intact = site.stop(2)
    site.stage.truth.lose(site.stop(3))
    site.start(3, volume=intact)
    site.start(2)


@story("clusters healed")
def test_a_running_worker_follows_a_cluster_that_restarts_at_new_addresses(site):
    site.found(1, 2, 3)
    with site.people.client(site.site) as client:
        client.timeout = 20
        client.connect()
        for address, volume in enumerate([site.stop(address) for address in (1, 2, 3)], start=4):
            site.start(address, volume=volume)
        assert client.model("ledger").pull()["pushes"].min() == 1
    groups, moved = site.stage.nodes[4].server.parts.groups, {f"node{at}:7000" for at in (4, 5, 6)}
    assert wait_until(lambda: {record.address for record in groups.nodes.values()} == moved, 10)


@story("clusters healed", has_members=True)
def test_a_founder_that_only_the_metadata_leader_cannot_reach_is_not_replaced(site):
    """It has moved, so its old address is still on record. An empty server with its number waits there."""
    site.found(1, 2, 3)
    site.stage.cut([(1, 4), (4, 1)])
    site.start(4, volume=site.stop(3))
    site.start(3)
    sleep(8)
    assert "directories excluded" not in site.stage.counts


# --- names


@story()
def test_a_stale_record_of_another_cluster_gives_an_error_that_names_both(site):
    site.other().found(1)
    site.found(2, 3, 4)
    site.site.hosts.insert(0, site.stage.nodes[1])
    assert "different clusters: node1:7000 to " in site.work()
    site.start(5)
    sleep(2)
    assert site.stage.nodes[5].server is None


@story("clusters healed", has_names=True)
def test_a_cluster_name_makes_a_foreign_host_harmless(site):
    """The record is there from the start, so it also disturbs `cluster init`."""
    site.other().found(1)
    site.site.hosts.append(site.stage.nodes[1])
    site.found(2, 3, 4)
    site.start(5)
    site.await_ready(5)
    site.site.hosts = [site.stage.nodes[1]]
    assert "belongs to the cluster 'other'" in site.work()


@story(has_names=True)
def test_a_directory_of_another_cluster_name_is_rejected(site):
    site.other().found(1)
    site.start(1, volume=site.other().stop(1))
    assert "belongs to the cluster 'other', not to 'main'" in site.await_exit(1)


# --- founding


def init_until_the_first_founder_has_its_number(site):
    site.start(1, 2, 3)
    site.people.begin("init", lambda: site.people.found(site.site))
    assert wait_until(lambda: site.stage.nodes[1].server, 5, poll_s=0.001)


@story("clusters healed", "clusters founded by init")
def test_init_survives_the_loss_of_a_founder(site):
    init_until_the_first_founder_has_its_number(site)
    site.stage.truth.lose(site.stop(3))


@story("clusters healed")
def test_a_later_server_knows_the_features_of_a_founder_that_was_lost_at_once(site):
    """As the metadata leader, it would otherwise use no new feature until the founder is replaced."""
    init_until_the_first_founder_has_its_number(site)
    site.stage.truth.lose(site.stop(3))
    site.await_ready(1, 2)
    site.start(4)
    site.await_ready(4)
    leader = site.stage.nodes[4].server.parts.catalogue_leader
    assert wait_until(lambda: not leader.lacking(FULL_TABLES), 1.5)


@story("foundings repeated", "directories set aside")
def test_init_can_be_repeated_after_the_loss_of_most_founders(site):
    init_until_the_first_founder_has_its_number(site)
    for address in (2, 3):
        site.stage.truth.lose(site.stop(address))


@story()
def test_init_reports_the_cluster_whose_leaders_it_has_seen(site):
    """The first description comes from a cluster whose founders are replaced before the command asks for leaders."""
    site.found(1, 2, 3)
    describe, replaced = SimulatedAdmin.describe, [bytes(16)]

    def describe_a_replaced_cluster_first(admin):
        described = describe(admin)
        described.cluster = replaced.pop() if replaced else described.cluster
        return described

    with patch.object(SimulatedAdmin, "describe", describe_a_replaced_cluster_first):
        assert not site.people.found(site.site)


@story()
def test_a_leftover_spare_does_not_block_a_new_cluster_at_the_same_addresses(site):
    site.found(1, 2, 3)
    site.start(4)
    site.await_ready(4)
    for address in (1, 2, 3):
        site.stage.truth.lose(site.stop(address))
    site.start(1, 2, 3)
    assert "a cluster exists at node4:7000" in site.people.found(site.site)
    site.site.hosts.remove(site.stage.nodes[4])
    assert not site.people.found(site.site)
    assert not site.work()


def found_a_second_cluster(site):
    """The founders leave, and return empty behind a partition, with clocks that are a day late."""
    site.found(1, 2, 3)
    site.start(4, 5, 6)
    site.await_ready(4, 5, 6)
    founders = [site.stage.nodes[address] for address in (1, 2, 3)]
    for machine in founders:
        site.people.ask(
            site.site, "drain", [machine.server], lambda node: pb.ReshapeRequest(drain=pb.DrainNode(node=node))
        )
        assert wait_until(lambda machine=machine: not machine.handles, 20)
    sleep(1)
    site.partition(1, 2, 3)
    for machine in founders:
        site.stage.truth.lose(site.stop(machine.node))
        machine.clock_offset_s = -24 * 3600
    site.start(1, 2, 3)
    assert wait_until(lambda: all(one.server.disk.identity.founding for one in founders), 10)


@story("clusters healed", has_members=True)
def test_an_empty_cluster_gives_way_whatever_its_clocks_say(site):
    found_a_second_cluster(site)
    site.stage.mend()
    assert wait_until(lambda: site.stage.counts["directories set aside"] == 3, 10)


@story(has_members=True)
def test_two_clusters_with_models_keep_them_and_raise_an_alarm(site):
    found_a_second_cluster(site)
    site.site.hosts = site.site.hosts[3:]
    assert not site.work()
    site.stage.mend()
    sleep(5)
    statuses = [site.stage.nodes[at].server.parts.admin.status_now(pb.StatusRequest()) for at in (1, 4)]
    assert all("two clusters with the same flags have models" in " ".join(status.alarms) for status in statuses)
    assert "directories set aside" not in site.stage.counts
