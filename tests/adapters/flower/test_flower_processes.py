"""Durable with a real SuperLink, SuperNodes and servers on loopback. FLOWER_SEEDS=1,2,3 repeats it with other seeds."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from paramserver.lab.cluster import Cluster, wait_for
from paramserver.processes.ports import ReservedPorts

BIN, APP = Path(sys.executable).parent, Path(__file__).parent / "app"
NODES, ROUNDS, TIMEOUT_S = 3, 3, 400
SEEDS = os.environ.get("FLOWER_SEEDS", "1").split(",")


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3) as running:
        yield running


@pytest.fixture(scope="module")
def flower(cluster, tmp_path_factory):
    """The environment in which `flwr run` reaches a federation of three nodes."""
    home = tmp_path_factory.mktemp("flower")
    environment = {
        "FLWR_HOME": str(home),
        "PARAMSERVER_SERVERS": cluster.endpoints,
        "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
    }
    with ReservedPorts(1 + NODES) as ports:
        port, *others = map(str, ports.numbers)
        (home / "config.toml").write_text(
            f'[superlink]\ndefault = "test"\n\n[superlink.test]\naddress = "127.0.0.1:{port}"\ninsecure = true\n'
        )
        command = [str(BIN / "flower-superlink"), "--insecure", "--disable-runtime-dependency-installation"]
        children = [cluster.start_child("superlink", [*command, "--host", "127.0.0.1", "--port", port], environment)]
        try:
            wait_for(lambda: listening(int(port)), "the SuperLink listens", TIMEOUT_S)
            for number, own in enumerate(others):
                command = [str(BIN / "flower-supernode"), "--insecure", "--superlink", f"127.0.0.1:{port}"]
                command += ["--host", "127.0.0.1", "--port", own, "--node-config", f"partition-id={number}"]
                children.append(cluster.start_child(f"supernode {number}", command, environment))
            yield os.environ | environment
        finally:
            started = [psutil.Process(child.pid) for child in children if child.running]
            for process in [*started, *(child for parent in started for child in parent.children(recursive=True))]:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()


def listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def run(flower, report, until, **config):
    """Start a run, and return its events when `until` holds for them."""
    report.touch()
    settings = " ".join(f"{key.replace('_', '-')}={json.dumps(value)}" for key, value in config.items())
    command = [BIN / "flwr", "run", APP, "test", "--run-config", f'{settings} rounds={ROUNDS} report="{report}"']
    subprocess.run(command, env=flower, check=True, timeout=TIMEOUT_S)

    def events():
        return [json.loads(line) for line in report.read_text().splitlines(keepends=True) if line.endswith("\n")]

    wait_for(lambda: until(events()), f"progress in {report.name}", TIMEOUT_S)
    return events()


def finished(events):
    return any("final" in event for event in events)


@pytest.mark.timeout(4 * TIMEOUT_S)
@pytest.mark.parametrize("seed", SEEDS)
def test_run_is_bit_identical_after_the_server_app_and_a_server_are_killed(cluster, flower, tmp_path, seed):
    """Both are killed in round 2. The next run repeats that round with the same clients and gets the same weights."""
    config = {"strategy": "FedAdam", "seed": int(seed), "name": f"killed-{seed}"}
    expected = run(flower, tmp_path / "intact", finished, **config | {"name": f"intact-{seed}"})

    before = run(flower, tmp_path / "killed", lambda events: len(events) == 2, **config, pause_in=2)
    os.kill(before[-1]["pid"], signal.SIGKILL)
    victim = cluster.await_leaders([0], TIMEOUT_S)[0]
    cluster.kill(victim)
    after = run(flower, tmp_path / "resumed", finished, **config)
    cluster.restart(victim)

    assert after[-1]["final"] == expected[-1]["final"]
    sampled = [report["trained"] for report in expected[:-1]]
    assert [report["trained"] for report in before + after[:-1]] == sampled[:2] + sampled[1:]
