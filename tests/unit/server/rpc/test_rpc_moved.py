"""Where nodes are that were started at other addresses than group 0 has on record."""

from dataclasses import replace

from paramserver.server.catalogue.state import NodeRecord
from paramserver.server.rpc.groups import Groups

OLD = NodeRecord(2, "old:1", b"2" * 16)
NEW = replace(OLD, address="new:1")


def groups() -> Groups:
    found = Groups(node=1, addresses={1: "one:1", 2: "new:1"}, layout={})
    found.moved = {2: (OLD.node_uuid, "new:1")}
    return found


def test_a_record_that_is_outdated_is_corrected_until_it_is_written_anew() -> None:
    here = groups()
    here.adopt_directory(5, [OLD], {})
    assert (here.nodes[2], here.addresses[2]) == (NEW, "new:1")
    here.adopt_directory(6, [NEW], {})
    assert (here.nodes[2], here.moved) == (NEW, {})
    here.adopt_directory(7, [OLD], {})  # somebody says that it went back
    assert here.addresses[2] == "old:1"


def test_another_folder_under_its_number_is_another_node() -> None:
    here = groups()
    other = replace(OLD, node_uuid=b"3" * 16)
    here.adopt_directory(5, [other], {})
    assert (here.nodes[2], here.moved) == (other, {})


def test_a_node_knows_better_than_a_list_where_it_is() -> None:
    here = groups()
    here.adopt_reported_address(2, "new:1")
    assert here.moved
    here.adopt_reported_address(2, "old:1")
    assert (here.moved, here.addresses[2]) == ({}, "old:1")


def test_a_node_whose_folder_is_not_known_yet_keeps_its_address() -> None:
    """As clients are told of it that connect while a cluster starts for the first time."""
    starting = NodeRecord(3, "three:1", b"")
    assert groups().with_current_address(starting) == starting
