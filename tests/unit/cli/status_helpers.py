"""Sample status snapshots of a healthy node with one group and one model."""

from paramserver.admin.status import (
    BlockSnapshot,
    GroupSnapshot,
    ModelSnapshot,
    NodeSnapshot,
    RankSnapshot,
    ShardSnapshot,
)

GROUP = GroupSnapshot(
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
    blocks=(BlockSnapshot(1, 0, 7, "ab" * 16),),
)
MODEL = ModelSnapshot(1, 1, "dig\nits", True, 100, 2, (RankSnapshot(0, 1, True, 5),), (ShardSnapshot(1, 0, 1),))
NODE = NodeSnapshot(1, "127.0.0.1:1", "cafe", "00", 2, "0.1.0", "fsync", (GROUP,), (MODEL,), ())
