"""Ray starts only in a network namespace with only loopback. Mocks replace Ray, and nothing connects to any address."""

import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from benchmarks.faults.peers.known import Ray as FaultsRay
from benchmarks.peers import isolation, launcher, ray
from benchmarks.peers.environment import Unavailable
from benchmarks.push_pull.case import Case
from benchmarks.push_pull.peers.known import Ray as PushPullRay

LIST_INTERFACES = """
import os
from benchmarks.peers import isolation
isolation.require("the mock")
print(os.getpid(), *isolation.active_interfaces())
"""


def test_an_isolated_command_has_only_loopback_and_keeps_its_process_id():
    try:
        isolation.prefix()
    except Unavailable as reason:
        pytest.skip(str(reason))
    command = [sys.executable, "-m", "benchmarks.peers.isolation", sys.executable, "-c", LIST_INTERFACES]
    with subprocess.Popen(command, cwd=Path(__file__).parents[3], stdout=subprocess.PIPE, text=True) as process:
        assert process.communicate()[0].split() == [str(process.pid), "lo"]


def test_without_namespaces_the_command_is_not_started(tmp_path, monkeypatch):
    for name in ("unshare", "ip"):
        (tmp_path / name).write_text("#!/bin/sh\necho not permitted >&2\nexit 1\n")
        (tmp_path / name).chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match=r"mock was not started: cannot create a network namespace \(not permitted\)"):
        isolation.main(["mock"])


def test_ray_is_not_started_while_another_interface_is_up(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", library := mock.Mock())
    monkeypatch.setattr(isolation, "active_interfaces", lambda: ["lo", "eth0"])
    with pytest.raises(Unavailable, match=r"Ray was not started.*eth0"):
        ray.start(1, 100, "sockets")
    library.init.assert_not_called()
    monkeypatch.setattr(isolation, "active_interfaces", lambda: ["lo"])
    ray.start(1, 100, "sockets")
    library.init.assert_called_once()


@pytest.mark.parametrize(
    "create", [FaultsRay, lambda: PushPullRay(Case(model_mb=1, workers=1))], ids=["faults", "push"]
)
def test_the_benchmarks_isolate_their_drivers(monkeypatch, create):
    monkeypatch.setattr(launcher, "interpreter", lambda _: "python")
    monkeypatch.setattr(launcher, "version", lambda *_: "1.0")
    monkeypatch.setattr(isolation, "prefix", lambda: ["isolated"])
    system = create()
    monkeypatch.setattr(system, "child", child := mock.Mock())
    with system:
        assert child.call_args.args[1][:3] == ["isolated", "python", "-m"]
