"""How much memory a node reports."""

from __future__ import annotations

import pytest

from paramserver.server.memory import capacity


@pytest.mark.parametrize(
    ("own", "limits"),
    [
        ("0::/a/b\n", {"a/b/memory.max": "max\n", "a/memory.max": "4096\n"}),
        ("0::/\n", {"memory.max": "4096\n"}),
        ("5:cpu:/x\n4:memory:/hidden\n", {"memory/memory.limit_in_bytes": "4096\n"}),
    ],
)
def test_memory_capacity_is_the_lowest_cgroup_limit(tmp_path, own, limits):
    assert capacity(tmp_path) > 4096
    for name, text in {
        "proc/self/cgroup": own,
        **{f"sys/fs/cgroup/{at}": limit for at, limit in limits.items()},
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert capacity(tmp_path) == 4096
