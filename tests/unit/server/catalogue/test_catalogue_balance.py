"""Properties of the rebalance planner on seeded random clusters."""

import random
from collections import Counter

import pytest

from paramserver.server.catalogue.bootstrap import layout as bootstrap
from paramserver.server.catalogue.placement.balance import GROUP_BYTES, NodeCapacity, rounds

GB = 10**9


def initial_layout(nodes, groups):
    return {
        group: configuration.voters
        for group, configuration in bootstrap(dict.fromkeys(range(1, nodes + 1), ""), groups).items()
    }


def survives_zone_loss(hosts, voters):
    zones = Counter(hosts[node].zone or node for node in voters)
    return len(voters) - max(zones.values()) > len(voters) // 2


def bytes_per_node(layout, sizes):
    totals = Counter()
    for group, voters in layout.items():
        totals.update(dict.fromkeys(voters, sizes.get(group, 0)))
    return totals


def run(hosts, layout, sizes, **options):
    """Check each round, and return the final layout and the number of replicas that were copied."""
    copies = 0
    for changes in rounds(hosts, layout, sizes, **options):
        used = bytes_per_node(layout, sizes)
        for group, voters in changes.items():
            added = set(voters) - set(layout[group])
            assert len(set(voters)) == len(voters) >= min(3, len(layout[group]))
            assert len(added) <= 1
            for node in added:
                used[node] += sizes.get(group, 0)
                assert not hosts[node].leaving
                assert not sizes.get(group) or used[node] <= hosts[node].room
            if len({host.zone or node for node, host in hosts.items() if not host.leaving}) >= 3:
                assert survives_zone_loss(hosts, voters) or not survives_zone_loss(hosts, layout[group])
            copies += len(added)
        layout = {**layout, **changes}
    return layout, copies


def counts(hosts, layout):
    """Return the data replica counts and the leader counts of the nodes that are not leaving."""
    data = [voters for group, voters in layout.items() if group]
    staying = [node for node, host in hosts.items() if not host.leaving]
    return [sum(node in voters for voters in data) for node in staying], [
        sum(node == voters[0] for voters in data) for node in staying
    ]


def random_cluster(source, zones):
    first = source.randint(1, 9)
    total = source.randint(max(first, 3), 14)
    leaving = set(source.sample(range(1, total + 1), source.randint(0, total - 3)))
    hosts = {
        node: NodeCapacity(zone=source.choice(zones) if zones else "", leaving=node in leaving)
        for node in range(1, total + 1)
    }
    return hosts, initial_layout(first, source.randint(1, 24))


@pytest.mark.parametrize("zones", ["", "abc", "abcd"])
def test_scaling_3_to_12_to_3_nodes_is_balanced_with_few_copies(zones):
    """Replicas and leaders are evenly spread after growing and after shrinking. The number of copies is minimal,
    except for up to two extra with four zones.
    """
    hosts = {node: NodeCapacity(zone=zones and zones[node % len(zones)]) for node in range(1, 13)}
    sizes = {group: GB + (2 << 20) * (group < 5) for group in range(1, 13)}
    grown, copies = run(hosts, initial_layout(3, 12), sizes)
    assert counts(hosts, grown) == ([3] * 12, [1] * 12)
    assert len(grown[0]) == 3
    assert 0 <= copies - 27 <= (2 if zones == "abcd" else 0)
    hosts = {node: NodeCapacity(zone=host.zone, leaving=node > 3) for node, host in hosts.items()}
    shrunk, copies = run(hosts, grown, sizes)
    assert counts(hosts, shrunk) == ([12] * 3, [4] * 3)
    assert (sorted(shrunk[0]), copies) == ([1, 2, 3], 27)


@pytest.mark.parametrize("size", [3, 5])
def test_equal_sized_groups_are_spread_evenly(size):
    """In 300 random clusters, replica counts differ by at most one, and no node leads more groups than the average
    rounded up.
    """
    for seed in range(300):
        hosts, layout = random_cluster(random.Random(seed), "")
        if sum(not host.leaving for host in hosts.values()) < size:
            continue
        final, _ = run(hosts, layout, {}, replicas=size)
        replicas, leaders = counts(hosts, final)
        assert max(replicas) - min(replicas) <= 1, seed
        assert max(leaders) == -(-sum(leaders) // len(leaders)), seed
        assert sum(replicas) == size * (len(layout) - 1), seed
        assert len(final[0]) == size, seed


def test_unequal_groups_are_balanced_by_size():
    """In 200 random clusters, node loads differ by at most 1.25 times the size of the largest group."""
    for seed in range(200):
        rng = random.Random(seed)
        hosts, layout = random_cluster(rng, "")
        sizes = {group: rng.randrange(4 * GB) for group in layout if group}
        final, _ = run(hosts, layout, sizes)
        load = bytes_per_node(final, {group: size + GROUP_BYTES for group, size in sizes.items()})
        loads = [load[node] for node, host in hosts.items() if not host.leaving]
        assert max(loads) - min(loads) <= 1.25 * (max(sizes.values()) + GROUP_BYTES), seed


def test_three_zones_are_enough_for_every_group_to_survive_the_loss_of_one():
    """Leaving nodes always end up empty. After a full rebalance over at least three zones, every group keeps a
    majority without any one zone.
    """
    for seed in range(200):
        rng = random.Random(seed)
        hosts, layout = random_cluster(rng, rng.choice(("ab", "abc", "aabc", "abcde")))
        drain_only = rng.random() < 0.3
        final, _ = run(hosts, layout, {}, drain_only=drain_only)
        assert not any(hosts[node].leaving for voters in final.values() for node in voters), seed
        if not drain_only and len({host.zone for host in hosts.values() if not host.leaving}) >= 3:
            assert all(survives_zone_loss(hosts, voters) for voters in final.values()), seed


def test_resumed_rebalance_respects_memory_limits():
    """A plan is partly applied and then recomputed. No round of the new plan grows a node beyond its memory limit."""
    for seed in range(80):
        rng = random.Random(seed)
        hosts, layout = random_cluster(rng, rng.choice(("", "abcd")))
        hosts = {
            node: NodeCapacity(zone=host.zone, leaving=host.leaving, room=rng.randrange(30 * GB), leads=node % 5 > 0)
            for node, host in hosts.items()
        }
        sizes = {group: rng.randrange(3 * GB) for group in layout if group}
        for changes in rounds(hosts, layout, sizes)[: rng.randrange(3)]:
            layout = layout | {group: voters for group, voters in changes.items() if rng.random() < 0.5}
        used = bytes_per_node(layout, sizes)
        for changes in rounds(hosts, layout, sizes):
            layout = layout | changes
            after = bytes_per_node(layout, sizes)
            assert all(after[node] <= max(used[node], host.room) for node, host in hosts.items()), seed
            used = after


def test_a_small_node_holds_only_what_fits():
    hosts = {node: NodeCapacity(room=2 * GB if node == 1 else 20 * GB) for node in range(1, 5)}
    sizes = dict.fromkeys(range(1, 7), GB)
    final, _ = run(hosts, initial_layout(3, 6), sizes)
    assert counts(hosts, final)[0][0] == 2


def test_draining_several_nodes_copies_each_replica_once():
    hosts = {node: NodeCapacity(leaving=node > 3) for node in range(1, 7)}
    before = initial_layout(6, 6)
    assert run(hosts, before, {}, drain_only=True)[1] == sum(node > 3 for g in range(1, 7) for node in before[g])
