"""Benchmark process trees, which are identified by an environment marker and paused and resumed together."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

from benchmarks.push_pull.trees import MALLOC, Tree
from paramserver.processes.patience import Patience

# The kernel counts CPU time in ticks, so the process must run for several ticks to be measured.
BUSY = "sum(range(5_000_000)); "
PARENT = BUSY + "import subprocess, sys; subprocess.run([sys.executable, '-c', 'import sys; sys.stdin.read()'])"


def state(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def wait_for_states(tree: Tree, states: str, count: int) -> list[int]:
    patience = Patience(30)
    while not patience.over:
        pids = tree.pids()
        if len(pids) == count and all(state(pid) in states for pid in pids):
            return pids
        time.sleep(0.01)
    raise AssertionError(f"{[(pid, state(pid)) for pid in tree.pids()]}, expected {count} in {states}")


def test_freeze_and_thaw_affect_only_the_processes_of_one_tree() -> None:
    """Two trees each have a parent and a child. Freezing one stops both of its processes and neither of the other
    tree's.
    """
    tree, other = Tree(), Tree()
    environment = {"PATH": "/usr/bin"}
    running = [
        subprocess.Popen([sys.executable, "-c", PARENT], stdin=subprocess.PIPE, env=environment | each_tree.environment)
        for each_tree in (tree, other)
    ]
    try:
        assert running[0].pid in wait_for_states(tree, "S", 2)
        wait_for_states(other, "S", 2)
        tree.freeze()
        wait_for_states(tree, "T", 2)
        wait_for_states(other, "S", 2)
        tree.thaw()
        wait_for_states(tree, "S", 2)
        assert tree.cpu_s() > 0
    finally:
        for process in running:
            process.communicate()
    assert tree.pids() == []


@pytest.mark.parametrize("malloc", [True, False])
def test_malloc_settings_are_applied_unless_disabled(malloc: bool) -> None:
    environment = Tree(malloc=malloc).environment
    assert (MALLOC.items() <= environment.items()) is malloc
