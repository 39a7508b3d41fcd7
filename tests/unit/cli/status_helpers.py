"""Sample status snapshots of a healthy node with one group and one model."""

from dataclasses import replace

from paramserver.server.observe.node_status import (
    BlockReport,
    GroupReport,
    MemberReport,
    ModelReport,
    NodeReport,
    PaceReport,
    RankReport,
    ShardReport,
)

GROUP = GroupReport(
    group=1,
    replica=1,
    role="leader",
    term=3,
    leader_node=1,
    commit_index=9,
    applied_index=9,
    last_index=9,
    snapshot_index=0,
    flushed_index=9,
    problem="",
    state_bytes=2_500_000,
    blocks=(BlockReport(1, 0, 7, "ab" * 16),),
)
MODEL = ModelReport(1, 1, "dig\nits", True, 100, 2, (RankReport(0, 1, True, 5),), (ShardReport(1, 0, 1),))
NODE = NodeReport(1, "127.0.0.1:1", "cafe", "00", 2, "0.1.0", "fsync", (GROUP,), (MODEL,), ())


def healthy_nodes(nodes: int = 3, voters: int = 3, groups: int = 2) -> list[NodeReport]:
    """Return the statuses of a cluster whose first `voters` nodes hold all groups. Node 1 leads them."""
    members = tuple(MemberReport(node, node, "voter", 9) for node in range(1, voters + 1))

    def replicas(node: int) -> tuple[GroupReport, ...]:
        state = replace(
            GROUP, replica=node, members=members, serving=node == 1, role="leader" if node == 1 else "follower"
        )
        return tuple(replace(state, group=group) for group in range(groups) if node <= voters)

    return [replace(NODE, node=node, groups=replicas(node), pace=PaceReport()) for node in range(1, nodes + 1)]
