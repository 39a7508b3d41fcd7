"""Addresses of nodes that restarted at a different address than the catalogue records."""

from dataclasses import replace

from paramserver.server.catalogue.state import NodeRecord
from paramserver.server.peers.groups import Groups

OLD = NodeRecord(2, "old:1", b"2" * 16)
NEW = replace(OLD, address="new:1")


def groups() -> Groups:
    node_groups = Groups(node=1, addresses={1: "one:1", 2: "new:1"}, layout={})
    node_groups.moved = {2: (OLD.node_uuid, "new:1")}
    return node_groups


def test_new_address_overrides_the_record_until_it_is_updated() -> None:
    """Node 2 has moved, but the directory lists its old address. The new address takes precedence until the
    directory lists it too.
    """
    here = groups()
    here.adopt_directory(5, [OLD], {})
    assert (here.nodes[2], here.addresses[2]) == (NEW, "new:1")
    here.adopt_directory(6, [NEW], {})
    assert (here.nodes[2], here.moved) == (NEW, {})
    here.adopt_directory(7, [OLD], {})  # The override is gone, so a move back is accepted.
    assert here.addresses[2] == "old:1"


def test_override_is_dropped_when_the_data_directory_differs() -> None:
    here = groups()
    other = replace(OLD, node_uuid=b"3" * 16)
    here.adopt_directory(5, [other], {})
    assert (here.nodes[2], here.moved) == (other, {})


def test_address_reported_by_a_node_takes_precedence() -> None:
    here = groups()
    here.adopt_reported_address(2, "new:1")
    assert here.moved
    here.adopt_reported_address(2, "old:1")
    assert (here.moved, here.addresses[2]) == ({}, "old:1")


def test_node_with_unknown_data_directory_keeps_its_address() -> None:
    """Clients get such a record if they connect while the cluster starts for the first time."""
    starting = NodeRecord(3, "three:1", b"")
    assert groups().with_current_address(starting) == starting
