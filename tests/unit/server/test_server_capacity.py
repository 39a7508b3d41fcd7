"""How much memory a node reports, and which tables fit into it."""

from __future__ import annotations

import pytest

import paramserver
from paramserver.consensus.core.interface import Configuration
from paramserver.server.catalogue.models.table_memory import check_memory
from paramserver.server.catalogue.placement.observations import ObservedGroup, Survey
from paramserver.server.memory import capacity
from paramserver.wire.errors import Refusal


@pytest.mark.parametrize(
    ("own", "limits"),
    [
        ("0::/a/b\n", {"a/b/memory.max": "max\n", "a/memory.max": "4096\n"}),
        ("0::/\n", {"memory.max": "4096\n"}),
        ("5:cpu:/x\n4:memory:/hidden\n", {"memory/memory.limit_in_bytes": "4096\n"}),
    ],
)
def test_the_lowest_limit_of_a_cgroup_counts(tmp_path, own, limits):
    assert capacity(tmp_path) > 4096
    for name, text in {"proc/self/cgroup": own, **{f"sys/fs/cgroup/{at}": one for at, one in limits.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert capacity(tmp_path) == 4096


def test_a_node_needs_memory_only_for_the_groups_that_it_hosts():
    table = paramserver.table(32, paramserver.adagrad(0.1), max_rows=10**7)
    spec = paramserver.Spec({}, paramserver.sgd(1.0), tables={"ids": table})
    homes = {0: (1, 2), 1: (1, 2), 2: (1,)}
    groups = {group: ObservedGroup(group=group, configuration=Configuration(nodes)) for group, nodes in homes.items()}
    survey = Survey(frozenset({1, 2}), groups, memory={1: 8 * 10**9, 2: 2 * 10**9})
    check_memory(spec.named("first"), [spec.named("first")], survey, 2)
    with pytest.raises(Refusal, match=r"need 1.4 GB on node 2, which has 2.0 GB, of which .* may take 1.4 GB"):
        check_memory(spec.named("second"), [spec.named("first")], survey, 2)
