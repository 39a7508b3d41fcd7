"""Servers whose limit of open files is used up by connections (a monitor, many readers) go on, and say so."""

from __future__ import annotations

import resource
import socket

import numpy as np
import pytest

import paramserver
from paramserver.admin import status
from paramserver.lab import usage
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.process.training import PATIENT_S

SPARE = 6
OFTEN = ("--snapshot-log-bytes-min", "100000", "--snapshot-log-bytes-max", "1000000", "--segment-bytes", "1048576")
"""Segments and snapshots are made all the time."""
ELEMENTS = 50_000
STEPS = 60


@pytest.mark.slow
def test_connections_that_take_every_descriptor_end_no_server_and_stop_no_training() -> None:
    gradient = {"w": np.ones(ELEMENTS, np.float32)}
    with (
        Cluster(options=ServerOptions(flags=OFTEN)) as cluster,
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

            def all_have_told() -> bool:
                """Not at one look: the alarm of one may be over before another answers."""
                alarmed.update(node for node, alarm in told(cluster).items() if alarm)
                return len(alarmed) == 3

            cluster.wait_for(all_have_told, "all servers to say that they have no descriptor left", poll_s=0.1)
            while model.step < STEPS:
                model.push(gradient).result()
            well = dict.fromkeys(cluster.servers, False)
            cluster.wait_for(lambda: told(cluster) == well, "unused connections to be closed", 60, 0.5)
        finally:
            for one in held:
                one.close()
        assert [server.code for server in cluster.servers.values()] == [None] * 3
        assert (model.pull()["w"] == -STEPS).all()
        for server in cluster.servers.values():
            text = server.log.read_text()
            assert "unused connections" in text
            # gRPC may log a traceback of its own here, because it cannot decode the text of its error.
            assert text.count("Traceback") == text.count("in grpc._cython.cygrpc._decode\n")


def told(cluster: Cluster) -> dict[int, bool]:
    """Node that answers -> whether it has the alarm."""
    return {one.node: "open files: the log" in " ".join(one.alarms) for one in status.reached(cluster.statuses())}
