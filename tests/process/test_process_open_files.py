"""Servers keep running and raise an alarm when connections use up their file descriptors."""

from __future__ import annotations

import resource
import socket

import numpy as np

import paramserver
from paramserver.admin import status
from paramserver.lab import usage
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.process.training import PATIENT_S

SPARE = 6
FREQUENT_SNAPSHOTS = (
    "--snapshot-log-bytes-min",
    "100000",
    "--snapshot-log-bytes-max",
    "1000000",
    "--segment-bytes",
    "1048576",
)
"""Flags that make the servers create log segments and snapshots frequently."""
ELEMENTS = 50_000
STEPS = 60


def test_servers_survive_file_descriptor_exhaustion() -> None:
    """Idle connections use up every server's descriptors. The servers raise alarms and close the connections, and
    training completes.
    """
    gradient = {"w": np.ones(ELEMENTS, np.float32)}
    with (
        Cluster(options=ServerOptions(flags=FREQUENT_SNAPSHOTS)) as cluster,
        paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client,
    ):
        model = client.model(
            "m",
            {"w": (ELEMENTS,)},
            optimizer=paramserver.sgd(1.0),
            ranks=1,
            rank=0,
            initial={"w": np.zeros(ELEMENTS, np.float32)},
        )
        model.push(gradient).result()
        held: list[socket.socket] = []
        try:
            for node, address in cluster.addresses.items():
                pid = cluster.servers[node].pid
                few = usage.descriptors(pid) + SPARE
                resource.prlimit(pid, resource.RLIMIT_NOFILE, (few, few))
                host, port = address.rsplit(":", 1)
                held += [socket.create_connection((host, int(port)), timeout=PATIENT_S) for _ in range(3 * SPARE)]
            alarmed: set[int] = set()

            def all_have_alarmed() -> bool:
                """Accumulate over polls, because one server's alarm may clear before another responds."""
                alarmed.update(node for node, alarm in open_file_alarms(cluster).items() if alarm)
                return len(alarmed) == 3

            cluster.wait_for(all_have_alarmed, "all servers to raise the alarm", poll_s=0.1)
            while model.step < STEPS:
                model.push(gradient).result()
            no_alarms = dict.fromkeys(cluster.servers, False)
            cluster.wait_for(lambda: open_file_alarms(cluster) == no_alarms, "unused connections to be closed", 60, 0.5)
        finally:
            for connection in held:
                connection.close()
        assert [server.code for server in cluster.servers.values()] == [None] * 3
        assert (model.pull()["w"] == -STEPS).all()
        for server in cluster.servers.values():
            text = server.log.read_text()
            assert "unused connections" in text
            # gRPC may log a traceback of its own here, because it cannot decode the text of its error.
            assert text.count("Traceback") == text.count("in grpc._cython.cygrpc._decode\n")


def open_file_alarms(cluster: Cluster) -> dict[int, bool]:
    """Return whether each responding node has the open-files alarm."""
    return {node.node: "open files: the log" in " ".join(node.alarms) for node in status.reached(cluster.statuses())}
