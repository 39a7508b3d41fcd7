"""Stores data that the previous release has written, together with the values that this release reads back from it.

    python -m tools.stored_data data                     write tests/compat/data-COMMIT.tar.xz
    .venv-torch/bin/python -m tools.stored_data runs     write tests/compat/runs-COMMIT.tar.xz

Run both after each release, once `tools.old_release` has archived it. tests/compat/README.md describes the result.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Mapping
from pathlib import Path

from paramserver.admin.status import reached
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.processes.child import Child
from tests.compat.archives import HERE, STORED_FLAGS, environment_of, previous_release

ROOT = Path(__file__).resolve().parents[1]
WORKLOADS = {"data": "tests.compat.workload", "runs": "tests.adapters.frameworks.grammar.stored_by_release"}
"""Modules with the functions `write(servers)` and `read(servers)`. The latter returns values that JSON can hold."""
PATIENT_S = 120

WRITE = "import sys, {workload} as workload; workload.write(sys.argv[1])"
READ = """
import json, pathlib, sys, {workload} as workload
pathlib.Path(sys.argv[2]).write_text(json.dumps(workload.read(sys.argv[1])))
"""
EARLY_SNAPSHOTS = ("--snapshot-log-bytes-min", "1", "--snapshot-log-bytes-max", "100000")
GROW_THE_LOGS = """
import os, sys, numpy, paramserver
# The long names of the tensors fill the log of the metadata group.
name, zeros = "temporary", {f"{at:x>100}": numpy.zeros(500, numpy.float32) for at in range(50)}
with paramserver.connect(sys.argv[1], timeout=100) as client:
    while not os.path.exists(sys.argv[2]):
        client.model(name, zeros, optimizer=paramserver.sgd(1.0), initial=zeros, block_bytes=32768).close()
        client.delete(name)
"""


def store(archive: Path, workload: str, release: Mapping[str, str]) -> None:
    """Write the archive. `release` has the variables with which a process imports that release."""
    clients = {**os.environ, **release, "PYTHONPATH": f"{release['PYTHONPATH']}{os.pathsep}{ROOT}"}
    options = ServerOptions(flags=STORED_FLAGS, environment=release)
    with tempfile.TemporaryDirectory() as directory, Cluster(1, options=options) as cluster:
        stored = Path(directory)

        def run(script: str, *arguments: str) -> None:
            command = [sys.executable, "-c", script.format(workload=workload), cluster.endpoints, *arguments]
            subprocess.run(command, env=clients, check=True)

        def copy_as(name: str) -> None:
            cluster.kill(1)
            shutil.copytree(cluster.data_folder(1), stored / name / "node-1")

        run(WRITE)
        (status,) = reached(cluster.statuses(timeout_s=PATIENT_S))
        if any(group.snapshot_index for group in status.groups):
            sys.exit("the workload is so large that the server has compacted its log; make it smaller")
        copy_as("log")
        compact(cluster, {group.group: group.applied_index for group in status.groups}, clients)
        copy_as("snapshots")
        cluster.start_server(1)
        run(READ, str(stored / "expected.json"))
        with tarfile.open(archive, "w:xz") as packed:
            for path in sorted(stored.iterdir()):
                packed.add(path, path.name)


def compact(cluster: Cluster, indexes: Mapping[int, int], clients: Mapping[str, str]) -> None:
    """Start the server, and grow its logs until each group has a snapshot that includes its entry in `indexes`."""

    def compacted() -> bool:
        (status,) = reached(cluster.statuses(timeout_s=PATIENT_S))
        return all(group.snapshot_index >= indexes[group.group] for group in status.groups)

    usual, stop = cluster.servers[1], cluster.folder / "stop"
    command = [*usual.command, *EARLY_SNAPSHOTS]
    cluster.servers[1] = Child(usual.name, command, usual.log, environment=cluster.options.environment)
    cluster.start_server(1)
    writer = cluster.start_child("writer", [sys.executable, "-c", GROW_THE_LOGS, cluster.endpoints, str(stop)], clients)
    cluster.wait_for(lambda: compacted() or not writer.running, "a snapshot of every group", PATIENT_S, 0.1)
    stop.touch()
    if writer.wait(PATIENT_S):
        sys.exit(writer.output())


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1] not in WORKLOADS:
        sys.exit(__doc__)
    kind, commit = sys.argv[1], previous_release()
    store(path := HERE / f"{kind}-{commit}.tar.xz", WORKLOADS[kind], environment_of(commit))
    print(path)
